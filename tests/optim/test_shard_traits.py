"""What strategies declare about shards. ``tests/integrations/test_sharded.py`` trains them."""

import re
from pathlib import Path

import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._engine._fsdp import check_strategy
from dectool.optim.strategies._from_algorithm import as_strategy
from tests.optim.shard_cases import CASES, SHIPPED, create_optimizer

STRATEGIES = {name: strategy for name, strategy in SHIPPED.items() if "." not in name}


def declaring(**declared):
    class Own(optim.Periodic):
        traits = optim.Traits(**declared)

        def outer(self, r, s):
            return s

    return Own(every=2)


def test_every_shipped_strategy_runs_on_shards_or_says_why_not():
    for name, strategy in SHIPPED.items():
        traits = strategy.traits
        assert bool(traits.shards) != bool(traits.needs_whole), name
        if traits.shards:
            check_strategy(strategy)
        else:
            with pytest.raises(UnsupportedOperation, match=re.escape(traits.needs_whole)):
                check_strategy(strategy)
    reasons = [s.traits.needs_whole for s in STRATEGIES.values() if not s.traits.shards]
    assert len(set(reasons)) == len(reasons)


def test_the_manual_lists_what_each_strategy_declares():
    page = (Path(__file__).parents[2] / "docs/reference/script_runtime.md").read_text()
    listed = dict.fromkeys(re.findall(r"^\| `([A-Z]\w+)` \|", page, re.MULTILINE))
    for needs, names in re.findall(r"^\| (elements|blocks|rows) \| (.*?) \|", page, re.MULTILINE):
        listed |= dict.fromkeys(re.findall(r"\w+", names), needs)
    assert listed == {name: strategy.traits.shards for name, strategy in STRATEGIES.items()}


def test_options_change_the_declaration():
    assert optim.DiLoCo(compressor="cast:bfloat16").traits.shards == "elements"
    assert optim.DiLoCo(compressor="minmax8").traits.shards == "blocks"
    with pytest.raises(UnsupportedOperation, match="omit quorum"):
        check_strategy(optim.DecoupledDiLoCo(quorum=2))
    with pytest.raises(UnsupportedOperation, match="omit overlap=True"):
        check_strategy(optim.ATC(overlap=True))


def test_a_custom_strategy_is_refused_until_it_declares_its_needs():
    with pytest.raises(UnsupportedOperation, match=r"Own .* optim.Traits\(shards='elements'\)"):
        check_strategy(declaring())
    with pytest.raises(ArgumentError, match="Own: shards='tiles' must be 'elements'"):
        check_strategy(declaring(shards="tiles"))
    check_strategy(declaring(shards="blocks"), flat=True)
    check_strategy(declaring(shards="rows"))
    with pytest.raises(UnsupportedOperation, match=r"FSDP1: .* use fully_shard"):
        check_strategy(declaring(shards="rows"), flat=True)


def test_a_custom_algorithm_is_refused_until_it_declares_its_needs():
    class Own(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return algorithms.State(x=x)

        def step(self, comm, s, grad):
            return s.replace(x=s.x - grad(s.x))

    with pytest.raises(UnsupportedOperation, match="an algorithm shards = 'elements'"):
        check_strategy(as_strategy(Own()))
    Own.shards = "elements"
    check_strategy(as_strategy(Own()))


def train_parts(comm, strategy, cuts):
    """Return a 7 x 6 matrix after each range of its rows was trained as a model of its own."""
    generator = torch.Generator().manual_seed(0)
    start, *targets = torch.randn(6, 3, 7, 6, generator=generator, dtype=torch.float64)
    parts = []
    for rows in cuts:
        weight = torch.nn.Parameter(start[0, rows].clone())
        inner = create_optimizer(strategy, [weight])
        optimizer = optim.DistributedOptimizer(inner, comm, strategy)
        for target in targets:
            weight.grad = weight.detach() - target[comm.rank, rows]
            optimizer.step()
        parts.append(weight.detach())
    return torch.cat(parts)


@pytest.mark.slow
@pytest.mark.sample(20)
@pytest.mark.parametrize("name", CASES)
def test_uneven_and_empty_parts_train_and_elements_ignore_the_cut(name):
    case = CASES[name]

    def program(comm):
        whole = train_parts(comm, case.strategy, [slice(0, 7)])
        return whole, train_parts(comm, case.strategy, [slice(0, 4), slice(4, 7), slice(7, 7)])

    for whole, cut in dectool.run(program, backend="sim", topology=topology.path(3)).values:
        assert cut.isfinite().all()
        if case.shards == "elements":
            torch.testing.assert_close(cut, whole, atol=1e-13, rtol=0)
