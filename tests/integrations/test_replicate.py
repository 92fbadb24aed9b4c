"""A module that ``replicate`` makes data parallel takes a strategy, as the DDP class does."""

import re

import pytest

from tests.integrations.launch import DECTOOL, SCRIPTS, call

pytestmark = pytest.mark.slow


def run(folder, *options, args=()):
    folder.mkdir(exist_ok=True)
    script = SCRIPTS / "replicated.py"
    command = *DECTOOL, script, "-n", 2, "--cuda-is-cpu", *options
    output = call(*command, "--", folder, *args, preload=True)
    return sorted(re.findall(r"rank \d ends at (\S+), differs: (True|False)", output))


@pytest.mark.parametrize("args", [[], ["--compile"]])
def test_it_trains_and_resumes_as_the_class_does(tmp_path, args):
    ends = run(tmp_path, "--strategy=diloco:every=3", args=args)
    assert [differs for _, differs in ends] == ["True", "True"]  # a step after the second round


@pytest.mark.processes
@pytest.mark.parametrize("options", [["--strategy=allreduce"], ["--strategy=ddp", "--backend=mpi"]])
def test_an_average_of_the_gradients_equals_pytorchs(tmp_path, options):
    expected = run(tmp_path / "plain")
    assert [differs for _, differs in expected] == ["False", "False"]
    assert run(tmp_path / "strategy", *options) == expected
