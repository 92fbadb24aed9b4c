"""Proves from a file's syntax that the value of a call is only printed.

The value may pass through arithmetic, formatting and plain variables. Any other use, such as a
comparison, an attribute, a ``return`` or an unknown function, ends the proof. The order of
statements is ignored: once a variable gets the value, all of its uses count.
"""

from __future__ import annotations

import ast
import re
import string
from collections.abc import Iterator, Sequence
from typing import final

_PURE = frozenset({"abs", "divmod", "float", "format", "int", "max", "min", "round", "str"})
_CALENDAR = re.compile(r"(datetime\.)?timedelta|time\.(strftime|gmtime|localtime|ctime)")
_MEMBERS = frozenset({"total_seconds", "strftime", "isoformat", "seconds", "microseconds"})
_PRINTS = re.compile(r"print|accelerator\.print|(tqdm\.)?tqdm\.write|sys\.std(out|err)\.write")
_LOGS = re.compile(r"(?i)(\w+\.)*_?log(ger|ging)?\.(debug|info|warning|error|critical)")
_DISPLAYS = re.compile(r"[\w.]+\.(add_scalar|set_postfix|set_postfix_str|set_description)")
_REFLECTION = frozenset({"eval", "exec", "globals", "locals", "vars"})
_PERCENT = re.compile(r"%[-+ #0]*\d*(?:\.\d+)?[a-zA-Z]")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)

Piece = str | bool
"""Part of a printed text: a literal, or whether a field depends on the value."""


class _EscapeError(Exception):
    """The value may be used for more than printing."""


def find_printed(source: str, end: tuple[int, int], *, is_main: bool) -> list[str] | None:
    r"""Return patterns whose groups cover a value in the output; ``None`` if it may escape.

    Args:
        source: The text of a file.
        end: The line and column at which the call, or the attribute, ends.
        is_main: Whether the file is the script, whose globals no other file imports.

    Example:
        >>> find_printed("t = now()\nprint(f'took {t:.1f}s')", (1, 9), is_main=True)
        ['took\\ (.*)s']
        >>> find_printed("t = now()\nif t > 60: stop()", (1, 9), is_main=True) is None
        True
    """
    try:
        return _Flow(ast.parse(source), is_main).follow(end)
    except _EscapeError, SyntaxError:
        return None


@final
class _Flow:
    """The expressions of a file that depend on a value."""

    def __init__(self, tree: ast.Module, is_main: bool) -> None:
        """Index the syntax tree; ``is_main`` says that no other file imports its globals."""
        self._tree = tree
        self._is_main = is_main
        nodes = list(ast.walk(tree))
        self._parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        # The names that the file assigns or defines anywhere; they may shadow built-ins.
        self._bound = {name for node in nodes for name in _list_bound(node)}
        declarations = (node for node in nodes if isinstance(node, (ast.Global, ast.Nonlocal)))
        # The names that are declared global or nonlocal, whose uses are searched in the whole file.
        self._shared = {name for node in declarations for name in node.names}
        # The nodes that depend on the value, and the calls that print it (an ordered set).
        self._reached: set[ast.AST] = set()
        self._printing: dict[ast.Call, None] = {}

    def follow(self, end: tuple[int, int]) -> list[str]:
        """Return a regular expression for each call that prints the value of an expression.

        The expression is the call or attribute that ends at ``end``, a line and a column. Its value
        is traced through the file, and ``_EscapeError`` is raised if it may be used for anything
        else.
        """
        reads = [
            node
            for node in self._parents
            if isinstance(node, (ast.Call, ast.Attribute))
            and (node.end_lineno, node.end_col_offset) == end
        ]
        if not reads:
            raise _EscapeError
        pending: list[ast.AST] = [*reads]
        while pending:
            if (node := pending.pop()) not in self._reached:
                self._reached.add(node)
                pending += self._find_next(node)
        return [_to_pattern(self._split_call(call)) for call in self._printing]

    def _find_next(self, node: ast.AST) -> Sequence[ast.AST]:
        """Return the nodes to which the value of ``node`` flows next; none if it ends there.

        Only the listed uses are known to be harmless. Any other raises ``_EscapeError``.
        """
        parent = self._parents[node]
        match parent:
            case ast.Expr():
                return []
            case ast.BinOp() | ast.UnaryOp(op=ast.USub()) | ast.FormattedValue() | ast.JoinedStr():
                return [parent]
            case ast.Attribute(attr=member) if member in _MEMBERS:
                return [parent]
            # The excluded keywords change how a call prints or compares; None is **kwargs.
            case ast.keyword() if parent.arg not in (None, "end", "sep", "file", "key"):
                return [parent]
            case ast.Call():
                return self._enter_call(parent, node)
            case ast.Tuple():
                return self._enter_tuple(parent, node)
            case ast.Assign():
                return [use for target in parent.targets for use in self._find_uses(target)]
            case ast.AnnAssign():
                return self._find_uses(parent.target)
            case ast.AugAssign(target=ast.Name() as target) if self._is_number(target):
                return self._find_uses(target)
        raise _EscapeError

    def _enter_call(self, call: ast.Call, node: ast.AST) -> Sequence[ast.AST]:
        """Return where a value flows from ``node``, which is an argument or the callee of ``call``.

        A pure function passes it on to its result. The flow ends at a progress bar, at TensorBoard,
        and at a call that prints, which is recorded. Any other call raises ``_EscapeError``.
        """
        name = ast.unparse(call.func)
        if node is call.func:
            return [call]  # one of _MEMBERS, as a number cannot be called
        # The file defines this name itself, so it may not be the built-in.
        if name in self._bound:
            raise _EscapeError
        if name in _PURE or _CALENDAR.fullmatch(name) or _find_template(call) is not None:
            # A key function, which **kwargs may hide, would get the value and could do anything.
            if any(keyword.arg in (None, "key") for keyword in call.keywords):
                raise _EscapeError
            return [call]
        if _DISPLAYS.fullmatch(name):
            return []
        # Printing to any other file, or with **kwargs that may name one, counts as an escape.
        files = {ast.unparse(k.value) for k in call.keywords if k.arg in (None, "file")}
        is_printed = _PRINTS.fullmatch(name) or _LOGS.fullmatch(name)
        if not is_printed or files - {"sys.stdout", "sys.stderr"}:
            raise _EscapeError
        self._printing[call] = None
        return []

    def _enter_tuple(self, values: ast.Tuple, node: ast.AST) -> Sequence[ast.AST]:
        """Return where a value flows from ``node``, which is an element of the tuple ``values``.

        Only ``"..." % (a, b)`` and ``x, y = a, b`` are understood; other uses raise
        ``_EscapeError``.
        """
        match self._parents[values]:
            case ast.BinOp(op=ast.Mod()):
                return [values]
            case ast.Assign(targets=[ast.Tuple(elts=targets)]) if len(targets) == len(values.elts):
                if not any(isinstance(item, ast.Starred) for item in [*targets, *values.elts]):
                    return self._find_uses(targets[values.elts.index(node)])  # type: ignore[arg-type]
        raise _EscapeError

    def _find_scope(self, name: ast.Name) -> ast.AST:
        """Return the function or the module that has all uses of a variable."""
        scope: ast.AST = self._tree if name.id in self._shared else name
        while not isinstance(scope, (ast.Module, ast.ClassDef, *_FUNCTIONS)):
            scope = self._parents[scope]
        # Class attributes and the globals of an imported module can be read from other files.
        if isinstance(scope, ast.ClassDef) or (scope is self._tree and not self._is_main):
            raise _EscapeError
        return scope

    def _find_uses(self, target: ast.AST) -> list[ast.AST]:
        """Return all reads of the variables that an assignment's target binds.

        It raises ``_EscapeError`` if they cannot all be found: for an attribute or a subscript, and
        in a scope that calls ``eval``, ``locals`` or the like.
        """
        if isinstance(target, ast.Tuple):  # as of divmod
            return [use for item in target.elts for use in self._find_uses(item)]
        if not isinstance(target, ast.Name):
            raise _EscapeError
        nodes = list(ast.walk(self._find_scope(target)))
        for call in (node for node in nodes if isinstance(node, ast.Call)):
            name = call.func.id if isinstance(call.func, ast.Name) else ""
            # vars(x) reads an object's attributes; only vars() exposes the variables.
            if name in _REFLECTION and not (name == "vars" and call.args):
                raise _EscapeError
        names = (node for node in nodes if isinstance(node, ast.Name) and node.id == target.id)
        return [name for name in names if isinstance(name.ctx, ast.Load)]

    def _is_number(self, target: ast.Name) -> bool:
        """Return whether a variable is bound only by constants and augmented assignments.

        Otherwise it may be a tensor, which ``+=`` changes in place, so that the value would also
        reach its aliases.
        """
        for node in ast.walk(self._find_scope(target)):
            if target.id in _list_bound(node):
                match self._parents[node]:
                    case ast.AugAssign() | ast.Assign(value=ast.Constant()):
                        continue
                return False
        return True

    def _split_call(self, call: ast.Call) -> Iterator[Piece]:
        """Yield what a call prints: literal strings, and for each field whether it has the value.

        If the layout is unknown, the whole output is one field that counts as having it.
        """
        has_layout = any(keyword.arg == "sep" for keyword in call.keywords)
        if has_layout or any(keyword in self._reached for keyword in call.keywords):
            yield True
        elif _LOGS.fullmatch(ast.unparse(call.func)) and len(call.args) > 1:
            yield from self._split_percent(call.args[0], call.args[1:])
        else:
            for position, argument in enumerate(call.args):
                # print() puts a space before each argument but the first.
                yield " " if position else ""
                yield from self._split(argument)

    def _split(self, node: ast.AST) -> Iterator[Piece]:
        """Yield an expression's literal text, and for each field whether it has the value."""
        match node:
            case ast.Constant(value=str() as text):
                yield text
            case ast.JoinedStr():
                for value in node.values:
                    yield from self._split(value)
            case ast.BinOp(op=ast.Mod(), left=ast.Constant(value=str())):
                values = node.right.elts if isinstance(node.right, ast.Tuple) else [node.right]
                yield from self._split_percent(node.left, values)
            case ast.Call() if (template := _find_template(node)) is not None:
                yield from self._split_format(template, node)
            case _:
                yield node in self._reached

    def _split_percent(self, template: ast.AST, values: Sequence[ast.AST]) -> Iterator[Piece]:
        """Split ``template % values`` like :meth:`_split`; as one field if they do not match."""
        text = template.value if isinstance(template, ast.Constant) else None
        # A NUL stands in for an escaped percent sign, so that it is not taken for a field.
        literals = _PERCENT.split(text.replace("%%", "\0")) if isinstance(text, str) else []
        if len(literals) != len(values) + 1:
            yield any(node in self._reached for node in (template, *values))
            return
        for literal, value in zip(literals, [*values, None], strict=True):
            yield literal.replace("\0", "%")
            if value is not None:
                yield value in self._reached

    def _split_format(self, template: str, call: ast.Call) -> Iterator[Piece]:
        """Split ``template.format(...)`` like :meth:`_split`; only plain ``{}`` are paired."""
        parts = list(string.Formatter().parse(template))
        fields = [field for _, field, _, _ in parts if field is not None]
        if any(fields) or call.keywords or len(fields) != len(call.args):
            yield call in self._reached
            return
        values = iter(call.args)
        for literal, field, _, _ in parts:
            yield literal
            if field is not None:
                yield next(values) in self._reached


def _list_bound(node: ast.AST) -> list[str]:
    """Return the name that a node assigns or defines, if any."""
    match node:
        case ast.Name(ctx=ast.Store()):
            return [node.id]
        case ast.arg():
            return [node.arg]
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return [node.name]
        # An imported timedelta is the standard one, which _CALENDAR must still recognize.
        case ast.alias() if (name := node.asname or node.name) != "timedelta":
            return [name]
    return []


def _find_template(call: ast.Call) -> str | None:
    """Return the literal whose ``format`` is called."""
    match call.func:
        case ast.Attribute(value=ast.Constant(value=str() as text), attr="format"):
            return text
    return None


def _to_pattern(pieces: Iterator[Piece]) -> str:
    """Return a regular expression with a group for each field that depends on the value.

    A piece is a literal string, or a bool for a formatted field: whether it depends on the traced
    value. Adjacent fields are merged into one, which depends on the value if either does.
    """
    merged: list[Piece] = []
    for piece in pieces:
        if isinstance(piece, str):
            merged += [piece.replace("\r", "\n")] if piece else []
            continue
        # Fields with only spaces between them cannot be told apart.
        follows_spaces = len(merged) > 1 and str(merged[-1]).strip(" ") == ""
        if follows_spaces and isinstance(merged[-2], bool):
            merged.pop()
        if merged and isinstance(merged[-1], bool):
            merged[-1] = merged[-1] or piece
        else:
            merged.append(piece)
    # The shortest match of the other fields leaves the most to the groups.
    fields = {True: "(.*)", False: ".*?"}
    return "".join(re.escape(p) if isinstance(p, str) else fields[p] for p in merged)
