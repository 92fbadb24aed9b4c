# A released module path, for type checkers; see _MOVED in __init__.py.
from dectool._experiments._calibrate import *
