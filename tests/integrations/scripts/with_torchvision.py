"""Trains a small model of torchvision, whose import compares its CUDA version with PyTorch's."""

import torch
import torch.distributed as dist
import torchvision
from torchvision.transforms import v2

dist.init_process_group("nccl")
torch.cuda.set_device(rank := dist.get_rank())
torch.manual_seed(rank)
net = torchvision.models.shufflenet_v2_x0_5(num_classes=3).cuda()
model = torch.nn.parallel.DistributedDataParallel(net, [rank])
optimizer, before = torch.optim.SGD(model.parameters(), lr=0.1), net.fc.weight.cpu()
transform = v2.Compose([v2.ToImage(), v2.RandomCrop(32), v2.ToDtype(torch.float32, scale=True)])
images = torchvision.datasets.FakeData(4, (3, 40, 40), 3, transform, random_offset=4 * rank)
for x, y in torch.utils.data.DataLoader(images, batch_size=4, pin_memory=True):
    torch.nn.functional.cross_entropy(model(x.cuda()), y.cuda()).backward()
    optimizer.step()
assert not net.fc.weight.equal(before)

# An operator of its extension; the second box overlaps the first.
boxes = torch.tensor([[0.0, 0, 4, 4], [0, 0, 4, 3], [5, 5, 6, 6]], device="cuda")
assert torchvision.ops.nms(boxes, torch.tensor([3.0, 2, 1]).cuda(), 0.5).tolist() == [0, 2]
print("weights", net.fc.weight.square().sum().item())
