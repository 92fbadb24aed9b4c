"""Finds the pairs of a name and a number in a script's output, and tells what the names mean.

A line is split at its numbers, and the text before each gives its name. Those texts repeat from
line to line, so each is analyzed once.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import NamedTuple

_DIGITS = r"(?:(?:[1-9]\d{0,2}(?:,\d{3})+(?!\d)|\d+)\.?\d*|\.\d+)(?:e[-+]?\d+)?"
_VALUE = rf"[-+]?(?:{_DIGITS}|(?:nan|inf(?:inity)?)(?![a-z_]))"
NUMBER = re.compile(rf"(?<![\w@])(?<![\w@]\.)(?<![a-z]-){_VALUE}", re.IGNORECASE)
"""A number that is no part of a word, as those in ``float64``, ``top-1`` and ``Acc@5`` are."""

_TOKEN = re.compile(
    r"(?=[-+.\dni])(?<![\w@./])(?<!\w-)(?<!\btop )(?:"
    r"(?P<part>\d+) ?/ *(?P<whole>\d+)(?P<share> *\( *[\d.]+ ?%\))?"
    r"|\d+(?:[-:]\d\d)+(?:[.,]\d+)?"  # a date or a time
    rf"|(?P<value>{_VALUE})(?P<unit>[a-z/]\w*)?(?: ?%)?(?: +\( *(?P<mean>{_VALUE}) ?%?\))?)",
    re.IGNORECASE,
)
_COLORS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_SEPARATOR = re.compile(r"""["']?\s*(?:[:=│]|->)?\s*(?:[\w.]+\(\[*)?["']?$""")
_NAME = re.compile(r"(?:[^\W\d][\w@/.-]*(?: 1| 5)? ?(?:\([\w%]+\) ?)?)$")
_FILLER = re.compile(r".*\b(?:with|and|the|at|done|finished|INFO|WARNING|DEBUG) ")
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+")
_HEADING = re.compile(
    r"(?<![\w/.])(?:(val|valid|validation|validating|validate|dev|test|testing|eval|evaluation"
    r"|evaluating|train|training)(?: \(?(ema)\)?)?|(best))(?![\w/]|\.\w)",
    re.IGNORECASE,
)
_MOST_WORDS = 4
_LONGEST_GAP = 200

_HELD_OUT = re.compile(r"\b(val(id(at(e|ion|ing))?)?|dev|test(ing)?|eval(uat\w+)?|held|holdout)\b")
_TRAINING = re.compile(r"\btrain(ing)?\b")
_ACCURACY = re.compile(r"\b(acc|accuracy|top|prec \d)\b")
_LOSS = re.compile(r"\b(\w*loss|nll|ppl|perplexity|bpb|bpc|xent|entropy|elbo)\b")
_MAIN_SCORE = re.compile(
    r"\b(f 1|auc|auroc|bleu|rouge|m?ap|m?iou|io u|dice|psnr|fid|wer|ndcg|mrr|exact match)\b"
)
_QUALITY = re.compile(
    r"\b(err|error|reward|score|ssim|recall|precision|r?mse|mae|cer|r 2|correlation|pearson"
    r"|spearmanr?)\b"
)
_NO_METRIC = re.compile(
    r"\b(best|max|min|highest|lowest|\w*time|eta|elapsed|took|duration|secs?|seconds?|ms|speed"
    r"|throughput|fps|mfu|\w*flops|lr|learning rate|scale|scaler|weight|coef|mem|memory|patience)\b"
)
_COUNTER = re.compile(
    r"\b(epochs?|steps?|it|iters?|iterations?|batch(es)?|samples?|examples?|images?|tokens?|size"
    r"|num|n|count|total|len|length|interval|every|freq|rank|seed|data|dataset|set|split|dataloader"
    r"|loader|workers|idx|index|norm)\b"
)


class Pair(NamedTuple):
    """A number with its name.

    Attributes:
        label: The name, after the heading of its line if that tells training from evaluation.
        name: The name alone.
        value: The number; of a value with its running average, the average.
        position: Where the number begins in the text.
        line: Its line.
        is_partial: Whether the line shows the progress of a loop over batches.
        has_unit: Whether letters follow the number, as in ``12ms``.
    """

    label: str
    name: str
    value: float
    position: int
    line: str
    is_partial: bool = False
    has_unit: bool = False


class _Gap(NamedTuple):
    """The text before a number: its heading, its name, and the heading that the name implies."""

    heading: str
    name: str
    implied: str
    has_split: bool


def to_plain(text: str) -> str:
    """Return a text without colors, with a line for each state of a progress bar."""
    return _COLORS.sub("", text).replace("\r", "\n")


def to_float(number: str) -> float:
    """Return the value of a number that may have thousands separators."""
    return float(number.replace(",", ""))


def find_pairs(text: str) -> Iterator[Pair]:
    """Yield each number in a script's output that follows a name, with that name.

    ``text`` is a result of :func:`to_plain`. A heading such as "Test" applies to the later numbers
    of its line, and becomes part of their labels.

    Example:
        >>> text = "Test: [9/9]  Acc@1 93.1 (92.8)"
        >>> [(pair.label, pair.value) for pair in find_pairs(text)]
        [('Test Acc@1', 92.8)]
    """
    offset = 0
    heading = ""
    for line in text.split("\n"):
        if stripped := line.strip():
            # The summary of the lines above is commonly marked with one asterisk.
            heading = heading if stripped.startswith("* ") else ""
            # Whether the line shows the progress of a loop over batches, as a bar of tqdm does.
            is_partial = "%|" in line
            labels = set()
            end = 0
            for token in _TOKEN.finditer(line):
                start = token.start()
                # The gap is the text since the previous number, which holds this one's name.
                gap = _read_gap(line[max(end, start - _LONGEST_GAP) : start])
                heading = gap.implied or gap.heading or heading
                # A fraction such as 9/90 shows a loop's progress, unless it counts epochs or is an
                # accuracy, as in "9/10 (90%)".
                if token["whole"] and not (token["share"] and _ACCURACY.search(_spell(gap.name))):
                    is_partial |= not line[end:start].rstrip(" :[(").lower().endswith("epoch")
                elif gap.name and (value := _evaluate(token, is_partial)) is not None:
                    label = gap.name
                    # Prefix the heading, unless the name itself says training or evaluation, or the
                    # line already has that label. "best" always stays, as it marks no current
                    # value.
                    if gap.heading.lower() == "best":
                        label = f"{gap.heading} {label}"
                    elif heading and not gap.has_split and f"{heading} {label}" not in labels:
                        label = f"{heading} {label}"
                    labels.add(label)
                    has_unit = bool(token["unit"])
                    yield Pair(
                        label, gap.name, value, offset + start, stripped, is_partial, has_unit
                    )
                end = token.end()
        offset += len(line) + 1


def _evaluate(token: re.Match[str], is_partial: bool) -> float | None:
    """Return the value of a match of ``_TOKEN``, or ``None`` for a date or a time.

    A fraction gives a percentage, and "93.1 (92.8)" gives the running average in parentheses.
    ``is_partial`` says that the line shows the progress of a loop over batches.
    """
    if token["whole"]:
        return 100 * int(token["part"]) / max(1, int(token["whole"]))
    if not token["value"]:
        return None
    value = to_float(token["value"])
    if not token["mean"]:
        return value
    mean = to_float(token["mean"])
    # Outside of a loop, a far smaller number in parentheses is a deviation or a change.
    return mean if is_partial or abs(mean - value) < abs(value) / 2 else value


@functools.lru_cache(maxsize=4096)
def _read_gap(text: str) -> _Gap:
    """Parse the text before a number into the number's name and a heading, such as "Test".

    The name is the last few words before a separator such as ":" or "=". A name that starts like
    "val loss" implies a heading for the rest of the line. ``has_split`` says that the name itself
    tells training from evaluation.
    """
    rest = _SEPARATOR.sub("", text, count=1)
    rest = rest.removesuffix(" is").removesuffix(" of").removesuffix(" was")
    name = ""
    for _ in range(_MOST_WORDS):
        word = _NAME.search(rest)
        # Walking backward, stop at anything but a space between words, and at a full stop.
        if word is None or (name and not word[0].endswith(" ")) or word[0].endswith(". "):
            break
        name = word[0] + name
        rest = rest[: word.start()]
    if filler := _FILLER.match(name):
        rest += filler[0]
        name = name[filler.end() :]
    # Of the headings before the name, the nearest one counts.
    headings = [" ".join(filter(None, match.groups())) for match in _HEADING.finditer(rest)]
    heading_in_name = _HEADING.match(name)
    implied = " ".join(filter(None, heading_in_name.groups()[:2])) if heading_in_name else ""
    has_split = is_held_out(name) or is_training(name)
    return _Gap(headings[-1] if headings else "", name.strip(), implied, has_split)


@functools.lru_cache(maxsize=4096)
def _spell(name: str) -> str:
    """Return the words of a name in lower case: "val acc 1" for ``ValAcc@1``."""
    return " ".join(_WORD.findall(name)).lower()


@functools.lru_cache(maxsize=4096)
def to_key(name: str) -> str:
    """Return a name in lower case, with an underscore in place of all spaces and punctuation."""
    return "_".join(re.findall(r"[^\W_]+", name.lower()))


def is_held_out(name: str) -> bool:
    """Return whether a name says that its value is measured on validation or test data."""
    return bool(_HELD_OUT.search(_spell(name)))


def is_training(name: str) -> bool:
    """Return whether a name says that its value is measured on training data."""
    return bool(_TRAINING.search(_spell(name)))


def is_score(name: str) -> bool:
    """Return whether a name is that of an accuracy or another measure of quality, but no loss."""
    kinds = (_ACCURACY, _MAIN_SCORE, _QUALITY)
    return not is_loss(name) and any(kind.search(_spell(name)) for kind in kinds)


def is_main_score(name: str) -> bool:
    """Return whether a name is that of a task's usual result, such as mAP, BLEU or PSNR."""
    return not is_loss(name) and bool(_MAIN_SCORE.search(_spell(name)))


def is_loss(name: str) -> bool:
    """Return whether a name is that of a loss, or of a function of it such as the perplexity."""
    return bool(_LOSS.search(_spell(name)))


def is_excluded(name: str) -> bool:
    """Return whether a name is that of a time, a speed, a setting or a best value so far."""
    return bool(_NO_METRIC.search(_spell(name)) or re.search(r"(per.|/)s(ec|econd)?$", name))


@functools.lru_cache(maxsize=4096)
def is_metric(label: str, name: str) -> bool:
    """Return whether the label and the name of a :class:`Pair` suggest a model's quality."""
    if is_excluded(label):
        return False
    if is_score(name) or is_loss(name):
        return True
    return is_held_out(name) and not _COUNTER.search(_spell(name))


def order_by_name(label: str) -> tuple[bool, ...]:
    """Return a key that sorts main scores first, then losses, and validation before test."""
    words = _spell(label)
    # The main accuracy is top-1: a larger number in the name, as in Acc@5, marks another.
    is_accuracy = _ACCURACY.search(words) and not re.search(r"\b([2-9]|\d\d+)\b", words)
    return (
        "ema" in words.split(),
        not (is_accuracy or is_main_score(label)),
        not is_held_out(label),
        "test" in words,
        not is_accuracy,
        "loss" not in words,
        not is_loss(label),
    )
