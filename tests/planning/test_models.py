"""The planner's models against published sizes and against Hugging Face's definitions."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from dectool.errors import DataError

pytest.importorskip("torch", reason="needs the extra torch")

from dectool.planning._architectures import ARCHITECTURES
from dectool.planning._model import Source
from dectool.planning._recipe import Passes

PARAMETERS = {
    "ResNet50": 25_557_032,
    "VGG-16": 138_357_544,
    "bert_base": 109_482_240,
    "bert-large": 335_141_888,
    "GPT-2": 124_439_808,
    "gpt2-medium": 354_823_168,
    "gpt2-large": 774_030_080,
    "gpt2-xl": 1_557_611_200,
    "llama2-7b": 6_738_415_616,
    "llama-2-13b": 13_015_864_320,
    "llama-2-70b": 68_976_648_192,
    "llama-3.2-1b": 1_235_814_400,
    "llama-3.2-3b": 3_212_749_824,
    "llama-3-8b": 8_030_261_248,
    "llama-3-70b": 70_553_706_496,
}


def described(model, inputs, batch):
    return Source(model, inputs, batch).describe(Passes())


@pytest.mark.slow
def test_published_sizes():
    with torch.device("meta"):
        models = [one.build() for one in ARCHITECTURES.values()]
    sizes = [sum(p.numel() for p in model.parameters()) for model in models]
    assert sizes == list(PARAMETERS.values())
    for name in list(PARAMETERS)[:3]:  # other spellings; to profile the larger ones takes seconds
        assert described(name, None, None).parameters == PARAMETERS[name]


@pytest.mark.parametrize(("name", "products"), [("resnet-50", 4.09e9), ("vgg16", 15.47e9)])
def test_multiplications_per_image_are_those_of_torchvision(name, products):
    passes = described(name, None, (1,)).profile
    total = sum(one.flops for one in passes.operators[: passes.forward]) / 2
    assert total == pytest.approx(products, rel=1e-3)


@pytest.mark.slow
def test_a_hugging_face_config_describes_the_same_model(tmp_path):
    transformers = pytest.importorskip("transformers", reason="needs the extra transformers")
    transformers.GPT2Config(architectures=["GPT2LMHeadModel"]).save_pretrained(tmp_path)
    path = tmp_path / "config.json"
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes())
    theirs, ours = (described(one, None, (1, 128)) for one in (tmp_path, "gpt2"))
    assert theirs.profile is not None
    ready = (
        one.ready(np.cumsum([0, *(op.flops for op in one.profile.operators)]))
        for one in (theirs, ours)
    )
    for a, b, first, second in zip(theirs.tensors, ours.tensors, *ready, strict=True):
        assert (sorted(a.shape), a.dtype) == (sorted(b.shape), b.dtype)
        assert first == pytest.approx(second, abs=0.03) or len(a.shape) == 1
    for text, message in (("{", "not valid JSON"), ('{"model_type": "x"}', "model_type='x'")):
        path.write_text(text)
        with pytest.raises(DataError, match=message):
            described(path, None, None)
