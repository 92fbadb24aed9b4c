"""The report and the refusals of ``dectool doctor --gpu``; ``tests/cuda`` runs its checks."""

import pytest

from dectool.cli import _gpu_check


def test_without_pytorch(refused, monkeypatch):
    monkeypatch.setattr(_gpu_check, "find_spec", lambda name: None)
    assert "pip install torch" in refused("doctor --gpu")


@pytest.mark.slow
def test_without_a_gpu(refused, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert "cannot check a GPU: PyTorch" in refused("doctor --gpu")


def test_options_of_other_checks_are_refused(refused):
    assert "--gpu checks one GPU" in refused("doctor --gpu -n 2")


def test_the_report_has_all_checks_after_a_crash_and_no_personal_names(cli, monkeypatch):
    log = [r'File "C:\Users\Ada Lovelace\a.py"', "/home/Ada Lovelace/b.so", "/tmp/cache_ada"]

    def run_worker(checks):
        end = checks.index("sign") if "sign" in checks else None
        passed = [{"check": check, "step_seconds": 0.002} for check in checks[:end]]
        return [{"gpu": "T4"}, *passed], "signal 11", log

    monkeypatch.setenv("HOME", "/home/Ada Lovelace")
    monkeypatch.setenv("LOGNAME", "ada")
    monkeypatch.setattr(_gpu_check, "find_spec", lambda name: True)
    monkeypatch.setattr(_gpu_check, "_run_worker", run_worker)
    result = cli("doctor --gpu")
    assert result.exit_code == 1
    assert result.stdout.count(" ok ") == len(_gpu_check.CHECKS) - 1
    assert 'sign: signal 11\n  File ".../a.py"\n  .../b.so\n  .../cache_<user>' in result.stdout
