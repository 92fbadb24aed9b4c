"""Hugging Face configurations: where they come from, their model, and a batch for it."""

from __future__ import annotations

import copy
import json
import re
from pathlib import Path
from typing import Any

import torch

from dectool._user_code._annotations import read_signature
from dectool._utils._optional import require
from dectool.errors import ArgumentError, DataError

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*")

_TOKENS, _SIDE, _TRANSCRIPT, _AUDIO = 1024, 224, 128, 160_000
"""Default sizes of a text, an image, the text of a recording, and a recording (10 s at 16 kHz)."""

_TURNED_OFF = {"layerdrop", "encoder_layerdrop", "decoder_layerdrop"}
_TURNED_OFF |= {"mask_time_prob", "mask_feature_prob"}

_PREDICTS_TOKENS = re.compile("ForCausalLM|LMHead|MaskedLM|ConditionalGeneration")


def _import_transformers() -> Any:
    return require("transformers", extra="transformers", purpose="a Hugging Face config")


def download_config(name: str) -> Path:
    """Return the ``config.json`` of a model on the Hugging Face Hub; nothing else is fetched.

    Raises:
        ArgumentError: It is neither in the cache nor available.
    """
    hub = require("huggingface_hub", extra="transformers", purpose="a model on the Hub")
    try:
        return Path(hub.hf_hub_download(name, "config.json"))
    except Exception as error:  # its classes differ between versions and HTTP clients
        reason = f"{type(error).__name__}: {error}".partition("\n")[0][:200]
        raise ArgumentError(
            f"model {name!r} is no file, and its config.json cannot be read from the Hugging Face "
            f"Hub ({reason}); check the name, log in if the model is gated, or pass the file"
        ) from None


def read_config(path: Path) -> Any:
    """Return the configuration in a file.

    Raises:
        DataError: It is not that of an architecture which transformers defines.
    """
    try:
        entries = json.loads(path.read_bytes())
    except ValueError as error:
        raise DataError(f"{path} is not valid JSON: {error}") from None
    kinds = _import_transformers().CONFIG_MAPPING
    kind = entries.get("model_type") if isinstance(entries, dict) else None
    if not isinstance(kind, str) or kind not in kinds:
        raise DataError(
            f"{path} has model_type={kind!r}, which transformers does not define; pass the "
            "config.json of a built-in architecture, or build the model in a function"
        )
    return kinds[kind].from_dict(entries)


def build_model(config: Any, *, fused_attention: bool) -> tuple[torch.nn.Module, list[str]]:
    """Return the architecture on the meta device, in float32, and what is ignored."""
    transformers, config, notes = _import_transformers(), copy.deepcopy(config), []
    text = getattr(config, "text_config", None) or config
    config._attn_implementation = None  # the packages of other kernels may be missing
    for part in (config, text):
        # These need values, or would skip layers at random.
        vars(part).update(dict.fromkeys(vars(part).keys() & _TURNED_OFF, 0.0))
        part.use_cache = False
    if fused_attention and getattr(text, "sliding_window", None):
        text.sliding_window = 1 << 30  # its mask would count as attention to all tokens
        notes.append("Ignored: the sliding window, with which FlashAttention can be faster.")
    kind = getattr(transformers, (config.architectures or [""])[0], None)
    with torch.device("meta"):
        module = transformers.AutoModel.from_config(config) if kind is None else kind(config)
        head = getattr(module, "lm_head", None)
        # T5's configuration always ties its weights; a checkpoint such as Flan-T5's unties them.
        if head is not None and getattr(config, "scale_decoder_outputs", True) is False:
            head.weight = torch.nn.Parameter(torch.empty_like(head.weight))
    has_flash = getattr(module, "_supports_flash_attn", False)
    if fused_attention and has_flash and module.config._attn_implementation == "eager":
        transformers.AttentionInterface.register("dectool_fused", _attend)
        module.config._attn_implementation = "dectool_fused"
        notes.append(
            "Assumed: FlashAttention. By default, transformers runs this model's attention "
            "unfused; plan that with fused_attention=False (--no-fused-attention)."
        )
    if any(".experts." in name for name, _ in module.named_parameters()):
        notes.append(
            "The experts run as in transformers, without expert parallelism or fused kernels, "
            "which can need far less time and memory; LoRA does not adapt stacked experts."
        )
    if kind is None:
        notes.append(
            "The configuration names no known class in `architectures`, so "
            f"{type(module).__name__} is planned without an output head."
        )
    if getattr(config, "quantization_config", None):
        notes.append("Ignored: `quantization_config`; the weights are planned in floating point.")
    if "16" in (stored := str(getattr(config, "dtype", ""))):
        notes.append(
            f"Ignored: the checkpoint's {stored.removeprefix('torch.')}; the type of the "
            "parameters is float32, or dtype= (--dtype)."
        )
    return module.float().train(), notes


def _attend(layer: Any, q: Any, k: Any, v: Any, *mask: Any, **options: Any) -> tuple[Any, None]:
    """Stand in for FlashAttention, whose soft cap and sinks PyTorch's kernel lacks."""
    causal = bool(getattr(layer, "is_causal", True))
    out = torch.nn.functional.scaled_dot_product_attention(
        q, k, v, is_causal=causal, enable_gqa=True
    )
    return out.transpose(1, 2).contiguous(), None


def make_example(
    module: Any, batch: tuple[int, ...] | None
) -> tuple[dict[str, Any], int | None, list[str]]:
    """Return a batch of texts, images or recordings; its second number is the size of each.

    Returns:
        The keyword arguments of the model, its tokens per sample if any, and what is assumed.
    """
    config, main = module.config, getattr(module, "main_input_name", "input_ids")
    samples, length = (*(batch or [1]), None)[:2]
    assert samples is not None
    accepted = read_signature(module.forward).parameters
    predicts = bool(_PREDICTS_TOKENS.search(type(module).__name__) or config.is_encoder_decoder)

    def make_tokens(count: int) -> torch.Tensor:
        return torch.zeros(samples, count, dtype=torch.int64)

    def assume(what: str, size: int) -> list[str]:
        return [] if length else [f"Assumed: {what}; set it as in batch='{samples}x{size}'."]

    if main == "pixel_values":
        images = _make_images(config, samples, length)
        inputs: dict[str, Any] = {main: images}
        notes = assume(f"images of side {images.shape[-1]}", images.shape[-1])
        if predicts and "labels" in accepted and hasattr(module, "generate"):
            inputs["labels"] = make_tokens(_TRANSCRIPT)
            if "decoder_input_ids" in accepted:
                inputs["decoder_input_ids"] = inputs["labels"]
            notes.append(f"Assumed: {_TRANSCRIPT} tokens of text per image.")
        return inputs, None, notes
    if main == "input_values":
        audio = torch.empty(samples, length or _AUDIO, device="meta")
        return {main: audio}, None, assume(f"{_AUDIO:,} audio samples each", _AUDIO)
    if main == "input_features" and hasattr(config, "num_mel_bins"):
        frames = 2 * config.max_source_positions  # the encoder halves them
        inputs = {main: torch.empty(samples, config.num_mel_bins, frames, device="meta")}
        if "decoder_input_ids" not in accepted:
            return inputs, None, []
        is_trained = _PREDICTS_TOKENS.search(type(module).__name__)
        inputs["labels" if is_trained else "decoder_input_ids"] = make_tokens(length or _TRANSCRIPT)
        notes = assume(f"{_TRANSCRIPT} tokens of text per recording", _TRANSCRIPT)
        return inputs, length or _TRANSCRIPT, notes
    text = getattr(config, "text_config", None) or config
    limits = (getattr(text, key, None) for key in ("max_position_embeddings", "n_positions"))
    count = length or min([_TOKENS, *filter(None, limits)])
    if not length and count == 514:
        count -= 2  # RoBERTa's positions begin at 2
    inputs = {"input_ids": (tokens := make_tokens(count))}
    notes = assume(f"{count} tokens per sample", count) if batch else []
    if _PREDICTS_TOKENS.search(type(module).__name__):
        inputs["labels"] = tokens
    if "decoder_input_ids" in accepted:
        inputs["decoder_input_ids"] = tokens
    elif (
        "labels" not in inputs and "pixel_values" in accepted and hasattr(config, "vision_config")
    ):  # as in CLIP
        inputs["pixel_values"] = _make_images(config, samples, None)
    if config.is_encoder_decoder:
        notes.append("Assumed: targets are as long as inputs.")
    return inputs, count, notes


def _make_images(config: Any, samples: int, side: int | None) -> torch.Tensor:
    config = getattr(config, "vision_config", None) or getattr(config, "encoder", None) or config
    size = side or getattr(config, "image_size", None) or _SIDE
    sides = tuple(size) if isinstance(size, (list, tuple)) else (size, size)
    frames = (config.num_frames,) if hasattr(config, "num_frames") else ()
    channels = getattr(config, "num_channels", 3)
    return torch.empty(samples, *frames, channels, *sides, device="meta")
