"""Published measurements that the planner is compared with."""

# Oneflow-Inc/DLPerf c89430b: 100 Gbit/s InfiniBand.
DLPERF_GPUS = (1, 4, 8, 16, 32)
DLPERF = {
    "ResNet-50, PyTorch, fp32": ("resnet-50", 128, (350.66, 1306.49, 2707.42, 5193.09, 10032.72)),
    "ResNet-50, slow loader": ("resnet-50", 128, (306.35, 1079.19, 1070.37, 2093.53, 4119.84)),
    "ResNet-50, Horovod, fp16": ("resnet-50", 224, (945.18, 3546.02, 6903.42, 12021.09, 24734.22)),
    "BERT-base, PyTorch, fp32": ("bert-base", 32, (119.6, 457.72, 921.32, 1499.4, 2885.81)),
    "BERT-base, PyTorch, fp16": ("bert-base", 64, (444.51, 1671.66, 3251.7, 4936.92, 9331.72)),
    "BERT-base, Horovod, fp32": ("bert-base", 32, (107.33, 397.71, 790.03, 1404.04, 2727.9)),
}
"""Model, batch size per GPU, and samples per second."""

# Bluefog-Lib/bluefog, docs/performance.rst: AWS p3.16xlarge, 25 Gbit/s. Read from figures (2%).
BLUEFOG_GPUS = (16, 32, 64, 128)
BLUEFOG_ONE_GPU = {64: 349.8, 32: 288.5}
BLUEFOG = {
    64: {
        "Horovod": (5149, 9702, 17290, 30081),
        "hierarchical": (5041, 10136, 20217, 40596),
        "neighbor": (5366, 10678, 21192, 42981),
    },
    32: {
        "Horovod": (3780, 5371, 10305, 14682),
        "hierarchical": (3462, 6883, 13966, 27891),
        "neighbor": (4496, 8714, 16512, 32825),
    },
}
"""ResNet-50 images per second, by batch size per GPU."""

# BaguaSys/tutorials, src/benchmark: 16 nodes, 100 Gbit/s TCP. Read from figures (3%).
BAGUA_GBITS = (1, 2, 4, 8, 16, 100)
BAGUA_BANDWIDTH = {
    "DDP": (2590, 1291, 640, 327, 163, 125),
    "Decentralized": (1507, 788, 397, 200, 90, 83),
    "LowPrecisionDecentralized": (731, 364, 182, 91, 82, 75),
    "ByteGrad": (699, 343, 170, 102, 89, 86),
    "QAdam-1bit": (78, 74, 70, 70, 68, 68),
    "Async": (61,) * 6,
}
"""Seconds per epoch of BERT-large on SQuAD, by bandwidth."""

BAGUA_MILLISECONDS = (1, 2, 3, 4, 5)
BAGUA_LATENCY = {
    "DDP": (291, 498, 696, 860, 904),
    "Decentralized": (137, 212, 290, 350, 414),
    "LowPrecisionDecentralized": (91, 105, 119, 132, 155),
    "ByteGrad": (143, 225, 293, 324, 464),
    "QAdam-1bit": (82, 124, 161, 193, 220),
    "Async": (61,) * 5,
}
"""The same by added latency, at 100 Gbit/s."""

SQUAD_STEPS = 88_524 / (128 * 6)
"""Steps per epoch; the number of training features is an assumption."""

VGG16_GBITS, VGG16_ONE_GPU, VGG16_BATCH = (10, 100), 229.4, 32
BAGUA_VGG16 = {
    "DDP": (4530, 8880),
    "Decentralized": (4720, 13670),
    "LowPrecisionDecentralized": (16030, 15900),
    "ByteGrad": (19690, 21800),
    "QAdam": (17830, 18880),
    "Async": (28940, 28880),
}
"""Images per second on 128 GPUs."""

# S. Kale, A. Douillard & Y. Donchev, arXiv:2502.12996: a simulation, on a grid with a ratio of 1.2.
UTILIZATIONS = (0.5, 0.8, 0.9, 0.95, 0.99)
STREAMING = {
    "no overlap": (1.4, 5.2, 9.1, 16.0, 28.1),
    "4 bits, overlap of one step": (0.4, 0.9, 1.7, 2.0, 3.0),
    "4 bits, overlap of a round": (0.1, 0.2, 0.2, 0.2, 0.2),
}
"""Gbit/s between two data centers that Streaming DiLoCo needs for a compute utilization."""

# arXiv:2102.02888, table 1, from a transcription: BERT-large, nodes of 4 V100, Ethernet.
ONE_BIT_ADAM = {2: 2069, 4: 2310, 8: 2348, 16: 2448}
"""Milliseconds per step of uncompressed Adam, by nodes."""

# arXiv:1811.10792: ResNet-50 on 32 nodes of 8 GPUs, 10 Gbit/s; 5.1 and 1.6 h for 14,040 steps.
SGP = {"all-reduce": 1308, "SGP": 410}

# arXiv:1905.13727: ResNet-18 on 8 nodes of 2 GTX Titan X, 10 Gbit/s.
POWERSGD = {"SGD": 312, "rank 1": 229, "rank 2": 239, "rank 4": 260, "rank 7": 285}
POWERSGD |= {"sign + norm": 429, "top-k": 444, "random-k": 540}
"""Milliseconds per step."""

# arXiv:2410.11998, figure 6: nodes of 4 A40, 25 Gbit/s, 25,000 tokens per step.
DECENT_GPUS = (8, 16, 32)
DECENT = {
    "all-reduce": (166.1, 195.5, 188.5),
    "SGP": (150.5, 99.9, 112.4),
    "one-peer exponential": (122.8, 97.4, 110.8),
}
"""Milliseconds per step."""

OPEN_DILOCO = 300
"""Seconds of an all-reduce of 1.1 billion float16 values among 4 workers (arXiv:2407.07852)."""

# Adnan082/diloco-measured 07b7885, experiments/01_cu_grid: 4 AWS nodes with one L40S each, NCCL,
# the rate out of each node limited by tc. From the logs of each step after the warm-up: the mean
# step plus the mean synchronization over its period; for DiLoCo the median of three runs.
SHAPED_MBITS = (50, 200, 1000, 5000)
SHAPED_DDP = (53439.8, 11359.4, 1993.9, 419.9)
SHAPED_DILOCO = {
    1: (38145.9, 8303.4, 1533.2, 344.0),
    8: (4734.8, 1062.6, 214.1, 65.3),
    32: (1196.4, 284.2, 75.5, 38.5),
    128: (307.4, 91.8, 40.2, 31.0),
}
SHAPED_LOCAL_SGD = {
    1: (38096.1, 8250.8, 1527.5, 339.6),
    8: (4786.2, 1056.9, 213.4, 64.9),
    32: (1163.3, 284.3, 77.6, 40.7),
    128: (308.7, 93.0, 42.6, 32.9),
}
"""Milliseconds per step, by steps per round."""

# Neumann-Labs/ft-diloco 63dfa11, experiments/m4-wan-*: torchft and Gloo, 2 replicas in network
# namespaces, with netem on each direction of each. The runs at 10 Mbit/s did not finish.
TORCHFT_MBITS = (50, 100, 1000)
TORCHFT_PARAMETERS = 51_192_320
TORCHFT_STEP = 0.812
"""Median seconds of a step without synchronization."""
TORCHFT = {1: (38.40, 20.87, 6.19), 100: (119.75, 102.39, 87.51)}
"""Median seconds between the first replica's synchronizations, by steps per round."""

# arXiv:2505.14065, second-hand: cloud nodes in several regions, with one connection per peer.
PCCL = {"western Europe": (6, 8.3), "North America": (12, 35.2), "both": (18, 90.5)}
"""Nodes, and seconds of a ring all-reduce of 1 GiB."""

# arXiv:2603.08163, second-hand from robirahman/miri-decentralized-training-report 6e97c6b:
# 20 peers of 8 B200 with 110 Mbit/s up and 500 Mbit/s down, SparseLoCo with rounds of 30 steps.
COVENANT_COMPUTING = 1200
COVENANT_WAITING = 70
"""Seconds of a round."""
