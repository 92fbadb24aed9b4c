"""On GPUs too, a generated algorithm that is named as text trains a script as ``solve`` does."""

import subprocess

import pytest

from tests.cli.generated_methods import Case
from tests.integrations.launch import DECTOOL, ENV

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.mark.parametrize(("seed", "n", "stops"), [(20, 4, False), (23, 2, True)])
def test_a_script_on_gpus_reaches_the_iterates_of_solve(stub_env, tmp_path, seed, n, stops):
    case = Case(tmp_path, seed, n)
    options = ["-n", str(n), "--backend", "mpi", "--topology", "ring", "--strategy", case.strategy]
    env = ENV | stub_env | {"GLOO_SOCKET_IFNAME": "lo"}
    for more in [["--stop", "3"], []] if stops else [[]]:
        command = [*DECTOOL, "train.py", *options, "--", "--cuda", *more]
        done = subprocess.run(
            command, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=470
        )
        output = done.stdout + done.stderr
        assert done.returncode == 0, output
        assert "RACE" not in output
    case.check()
