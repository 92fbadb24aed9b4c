"""A run that saves the mean names the other files of arrays, which hold one replica."""

import gzip
import lzma
import pickle
import re
import zipfile
from pathlib import Path

import joblib
import numpy as np
import pytest
import safetensors.numpy
import scipy.io
import torch
from matplotlib.image import imsave

from dectool.integrations.script.findings._exports import is_array_file
from tests.integrations.launch import DECTOOL, call, written

X = np.random.default_rng(0).normal(size=(3, 4)).astype("f4")
LOG = b"step 1, loss 0.25\n" * 400


def write_zip(file, content):
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("member", content)


ARRAYS = {
    "np.save": lambda file: np.save(file, X),
    "np.savez": lambda file: np.savez_compressed(file, labels=np.arange(3)),
    "torch.save": lambda file: torch.save({"labels": torch.arange(3)}, file),
    "its old format": lambda file: torch.save(
        torch.arange(3), file, _use_new_zipfile_serialization=False
    ),
    "safetensors": lambda file: file.write(safetensors.numpy.save({"x": X})),
    "a pickled array": lambda file: pickle.dump([LOG, X], file, protocol=4),
    "a pickled buffer": lambda file: pickle.dump(X, file, protocol=5),
    "a pickled tensor": lambda file: pickle.dump(torch.from_numpy(X), file),
    "joblib": lambda file: joblib.dump(X, file),
    "compressed joblib": lambda file: joblib.dump(X, file, compress=3),
    "MATLAB": lambda file: scipy.io.savemat(file, {"x": X}),
    "gzip": lambda file: file.write(gzip.compress(pickle.dumps(X))),
    "xz": lambda file: file.write(lzma.compress(pickle.dumps(X))),
    # The fields ir_version and producer_name of a ModelProto.
    "ONNX": lambda file: file.write(b"\x08\x0a\x12\x07pytorch"),
    "raw halves": lambda file: X.astype("f2").tofile(file),
    "raw floats": X.tofile,
    "raw doubles": lambda file: X.astype("f8").tofile(file),
}
OTHERS = {
    "nothing": lambda file: None,
    "a log": lambda file: file.write(LOG),
    "a text about arrays": lambda file: file.write("an ndarray of Größe 3".encode()),
    "a compressed log": lambda file: file.write(gzip.compress(LOG)),
    "an archived log": lambda file: write_zip(file, LOG),
    "a damaged archive": lambda file: file.write(b"PK\x03\x04" + LOG),
    "pickled settings": lambda file: pickle.dump({"lr": 0.1, "loss": np.float32(0.5)}, file),
    "saved settings": lambda file: torch.save({"lr": 0.1}, file),
    "a picture": lambda file: imsave(file, X, format="png"),
}


@pytest.mark.parametrize("name", ARRAYS | OTHERS)
def test_the_content_tells_a_file_of_arrays(name, tmp_path):
    with (tmp_path / "file").open("wb") as file:
        (ARRAYS | OTHERS)[name](file)
    assert is_array_file(str(tmp_path / "file")) == (name in ARRAYS)


SCRIPT = """
    import os, pickle, shutil
    import numpy as np, safetensors.numpy, safetensors.torch, torch, torch.distributed as dist

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    net = torch.nn.Linear(4, 3)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(3):
        np.save(f"earlier{rank}", np.ones(3))
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
    with model.averaged():
        if rank == 0:
            np.save("of_the_mean", net(torch.eye(4)).detach().numpy())
    rows = net(torch.eye(4)).detach()
    if rank == 1:
        np.save("of_another_rank", rows.numpy())
    if rank == 0:
        np.save("before", rows.numpy())
        torch.save(net.state_dict(), "model.pt")
        np.savez("arrays", rows=rows.numpy())
        np.savetxt("rows.csv", rows.numpy())
        torch.serialization.save(rows, "draft")
        os.replace("draft", "renamed.log")
        shutil.copyfile("renamed.log", "copied")
        safetensors.torch.save_file({"rows": rows}, "torch.safetensors")
        safetensors.numpy.save_file({"rows": rows.numpy()}, "numpy.safetensors")
        with open("rows.pkl", "wb") as file:
            pickle.dump(rows, file)
        torch.export.save(torch.export.export(net, (torch.ones(4),)), "program.pt2")
        torch.save(rows, "removed.pt")
        os.remove("removed.pt")
        torch.save({"lr": 0.1}, "settings.pt")
        with open("log.npy", "w") as file:
            print(rows, file=file)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_message_names_this_ranks_other_arrays_since_its_last_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = call(*DECTOOL, written(tmp_path, SCRIPT), "-n", 2, "--strategy", "local_sgd:every=5")
    assert "model.pt again, with the mean" in output
    (listed,) = re.findall(r"hold one replica, not the mean: (.*?)\. ", output)
    assert {Path(path).name for path in listed.split(", ")} == {
        *("before.npy", "arrays.npz", "rows.csv", "renamed.log", "copied"),
        *("torch.safetensors", "numpy.safetensors", "rows.pkl", "program.pt2"),
    }
