"""``dectool doctor``: installed and missing packages, and its exit status."""

import json
import re
import tomllib
from pathlib import Path

import pytest

import dectool
from dectool._utils._torch_versions import read_tested_range
from dectool.cli import doctor

CONFIG = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]


@pytest.fixture
def quick(monkeypatch):
    """Only two packages, so that nothing slow is imported."""
    there = doctor.Package("numpy", "numpy", None, "arrays")
    absent = doctor.Package("no-such-package", "no_such", "plot", "pictures")
    monkeypatch.setattr(doctor, "PACKAGES", (there, absent))


@pytest.mark.slow
def test_a_healthy_core(cli, quick):
    result = cli("doctor")
    assert result.exit_code == 0, result.output
    assert f"dectool {dectool.__version__}" in result.stdout
    assert "backend stacked: 4 ranks average correctly" in result.stdout
    assert "backend sim: 4 ranks average correctly" in result.stdout
    assert "pip install '.[plot]'    # no-such-package" in result.stdout
    assert "The core works." in result.stdout


def test_a_broken_core(cli, quick, monkeypatch):
    absent = doctor.Package("no-such-package", "no_such", None, "arrays")
    monkeypatch.setattr(doctor, "PACKAGES", (absent,))
    result = cli("doctor")
    assert result.exit_code == 1
    assert "The core is broken." in result.stdout


@pytest.mark.slow
def test_a_broken_backend(cli, quick, monkeypatch):
    real = dectool.run

    def run(program, **options):
        if options["backend"] == "sim":
            raise RuntimeError("greenlet does not switch")
        return real(program, **options)

    monkeypatch.setattr(dectool, "run", run)
    result = cli("doctor")
    assert result.exit_code == 1
    assert "backend sim: broken: RuntimeError: greenlet does not switch" in result.stdout


def test_a_backend_that_computes_something_else(quick, monkeypatch):
    monkeypatch.setattr(doctor, "_program", lambda comm: comm.per_rank(lambda rank: [1.0]))
    faults = doctor.backend_faults(["stacked", "sim"])
    assert all(text.startswith("wrong: expected averages") for text in faults.values())


def test_packages_are_those_of_the_extras():
    extras = CONFIG["optional-dependencies"]
    for package in doctor.PACKAGES:
        if package.extra is None:
            wanted = CONFIG["dependencies"]
        elif package.extra:
            wanted = extras[package.extra]
        else:
            continue
        assert package.name in {re.split(r"[\[><=]", line)[0] for line in wanted}
    core = {re.split(r"[\[><=]", line)[0] for line in CONFIG["dependencies"]}
    assert core == {package.name for package in doctor.PACKAGES if package.extra is None}


def test_version():
    assert doctor.version("dectool") == dectool.__version__
    assert doctor.version("no-such-package") is None


@pytest.mark.slow
def test_a_package_whose_import_fails():
    package = doctor.Package("numpy", "numpy.no_such_part", None, "arrays")
    assert "broken: ModuleNotFoundError" in doctor.fault(package)
    package = doctor.Package("numpy", "os; os._exit(3)", None, "arrays")
    assert doctor.fault(package) == "broken: import exited with status 3"
    assert doctor.fault(doctor.Package("numpy", "numpy", None, "arrays")) is None


@pytest.mark.slow
@pytest.mark.processes
def test_mpi_is_tried_where_it_is_installed(cli, quick, monkeypatch):
    pytest.importorskip("mpi4py")
    assert "backend mpi" not in cli("doctor").stdout
    mpi = doctor.Package("mpi4py", "mpi4py.MPI", "mpi", "processes")
    monkeypatch.setattr(doctor, "PACKAGES", (*doctor.PACKAGES, mpi))
    assert "backend mpi: 4 ranks average correctly" in cli("doctor").stdout


@pytest.mark.slow
def test_json(cli, quick):
    found = json.loads(cli("doctor --json").stdout)
    assert found["core_works"] is True
    assert found["backends"]["sim"] == "works"
    assert [(p["package"], p["state"]) for p in found["packages"]] == [
        ("numpy", "works"),
        ("no-such-package", "missing"),
    ]


@pytest.mark.parametrize(("installed", "has_fix"), [(None, False), ("2.6.0", False), ("9.0", True)])
def test_the_tested_versions_of_pytorch(cli, monkeypatch, installed, has_fix):
    monkeypatch.setattr(doctor, "PACKAGES", ())
    monkeypatch.setattr(doctor, "version", lambda name: installed)
    tested = read_tested_range()
    result = cli("doctor")
    assert result.exit_code == 0
    assert f"PyTorch: versions {tested} are tested" in result.stdout
    assert (f"pip install '{tested.requirement}'" in result.stdout) == has_fix
