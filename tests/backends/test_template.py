"""Fork servers that inherit the imports of a command."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, os, sys
from functools import partial
from dectool._utils._processes import pause_collection
from dectool.backends._jobs._forkserver import serve
from dectool.backends._jobs._process_template import keep_template
from dectool.backends._jobs._workers import call_in_new_process

def look():
    return "wave" in sys.modules, sys.path[0], os.environ.get("CHOICE"), os.getsid(0)

with pause_collection():
    import wave
    assert not gc.isenabled()
assert gc.isenabled() and gc.get_freeze_count()

print("buffered")
with keep_template(partial(serve, forks=True)):
    sessions = {os.getsid(0)}
    for folder in ("/first", "/second"):
        sys.path.insert(0, folder)
        *seen, session = call_in_new_process(look)
        assert seen == [True, folder, None] and session not in sessions
        sessions.add(session)
    os.environ["CHOICE"] = "other"  # a library may read it on import
    assert call_in_new_process(look)[:3] == (False, "/second", "other")
try:
    print(os.wait())
except ChildProcessError:
    print("no child is left")
"""


@pytest.mark.slow
def test_servers_are_copies_of_the_caller_unless_its_variables_have_changed(monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=100)
    assert output.splitlines() == ["buffered", "no child is left"]
