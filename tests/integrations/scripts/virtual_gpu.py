"""What GPU scripts do, on 2 ranks, with the results that a GPU would give."""

import copy
import io
import threading

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import nn

dist.init_process_group("nccl", device_id=torch.device("cuda", 0))
rank = dist.get_rank()
device = torch.device(rank)
assert (device.type, device.index) == ("cuda", rank)
assert isinstance(device, torch.device)
assert torch.cuda.is_available()
assert torch.cuda.device_count() == torch.accelerator.device_count() == 2
assert torch.accelerator.current_accelerator().type == "cuda"
assert dist.get_backend() == "nccl"
torch.cuda.set_device(device)
with torch.cuda.device(1 - rank):
    assert torch.cuda.current_device() == 1 - rank
assert torch.accelerator.current_device_index() == rank
with pytest.raises(ValueError, match="selects GPU 2, but this node has 2"):
    torch.cuda.set_device(2)

# Tensors, also from another thread
x = torch.ones(3, device=device)
made = [x.new_zeros(1, device="cuda"), torch.hann_window(4, device=rank), x.pin_memory().cuda(rank)]
made += [torch.fft.fftfreq(4, device="cuda"), x.type("torch.cuda.LongTensor"), x.to(device=device)]
thread = threading.Thread(target=lambda: made.append(torch.eye(2, device="cuda").to(rank)))
thread.start()
thread.join()
with torch.device("cuda"):
    made.append(nn.Linear(1, 1).weight)
assert len(made) == 8
with torch.device("meta"):
    assert torch.ones(1).is_meta
snapshots = x.cpu(), x.to("cpu")
x += 1
assert [one.sum() for one in snapshots] == [3, 3]
torch.save(x, file := io.BytesIO())
assert torch.load(io.BytesIO(file.getvalue()), map_location={"cpu": "cuda:1"}).equal(x)
save_file({"x": x}, f"{rank}.safetensors")
assert load_file(f"{rank}.safetensors", device="cuda")["x"].equal(x)

# Random numbers
a, b = (torch.Generator(device="cuda").manual_seed(1) for _ in range(2))
assert torch.rand(2, generator=a, device="cuda").equal(torch.rand(2, generator=b))
state, drawn = torch.cuda.get_rng_state(), torch.rand(2, device="cuda")
torch.cuda.set_rng_state(state)
assert torch.rand(2, device="cuda").equal(drawn)

# Streams and memory
with torch.cuda.stream(stream := torch.cuda.Stream()), torch.cuda.nvtx.range("copy"):
    x.record_stream(stream)
torch.cuda.current_stream().wait_stream(stream)
before = torch.cuda.memory_allocated()
large = torch.ones(1 << 24, device="cuda")
assert torch.cuda.max_memory_allocated() - before > 60e6
del large

# Mixed precision, compilation and loaders
model = torch.compile(nn.Linear(3, 1).cuda())
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
scaler = torch.amp.GradScaler("cuda", init_scale=2.0**20)
for (batch,) in torch.utils.data.DataLoader([(x,)], pin_memory=True):
    with torch.autocast("cuda"):
        assert torch.is_autocast_enabled()
        y = model(batch.cuda(non_blocking=True))
    assert y.dtype == torch.float16
    scaler.scale(y.sum()).backward()
    scaler.step(optimizer)
    scaler.update()
assert scaler.get_scale() == 2.0**19  # the gradient has overflowed
assert "_orig_mod.weight" in model.state_dict()


def scripted(x: torch.Tensor, device: torch.device):
    return torch.zeros(3, device=torch.device("cpu")) + torch.ones_like(x).to(device)


if torch.__version__ < "2.16":  # that release has no torch.jit.script
    assert torch.jit.script(scripted)(x, x.device).sum() == 3
with pytest.raises(NotImplementedError, match="CUDA graph needs a real GPU"):
    torch.cuda.CUDAGraph()

# What only NCCL offers
dist.all_reduce(count := torch.tensor([3 + 2 * rank, -3 * rank]), dist.ReduceOp.AVG)
assert count.tolist() == [4, -1]
dist.all_gather(parts := [torch.zeros(1), torch.zeros(2)], torch.ones(rank + 1))
assert torch.cat(parts).sum() == 3
dist.all_reduce(x, async_op=True)
dist.all_reduce(x, async_op=True)
torch.cuda.synchronize()
assert x.tolist() == [8, 8, 8]

# SyncBatchNorm on batches of 2 and 4 is BatchNorm on all 6
torch.manual_seed(0)
whole, weights = torch.randn(2, 6, 3, 5, dtype=torch.float64)
plain = nn.BatchNorm1d(3, momentum=None).double()
synced = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(plain))
own = slice(2, 6) if rank else slice(2)
part = whole[own].clone().requires_grad_()
(plain(whole.requires_grad_()) * weights).sum().backward()
(synced(part) * weights[own]).sum().backward()
torch.testing.assert_close(part.grad, whole.grad[own])
torch.testing.assert_close(synced.state_dict(), plain.state_dict())
print("as on a GPU")
