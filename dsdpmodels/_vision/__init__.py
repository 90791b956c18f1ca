"""Turn an image file into the tokens and rows that stand for it in a prompt (spec/images.md).

One worker process decodes the file (`_decode`) and cuts it into tiles (`_layout`). Another (`_worker`) encodes the
tiles with PyTorch or llama.cpp, so a bad file never unloads the encoder. `_files` finds and downloads its weights.
"""

from ._base import MAX_FILE_BYTES, MAX_PIXELS, Detail, EncodedImage, ImageError, ImageOutline
from ._encoder import ImageEncoder, ImageSupport, image_support, open_encoder
from ._files import fetch_from_peers, shared_encoder

__all__ = [
    "MAX_FILE_BYTES", "MAX_PIXELS", "Detail", "EncodedImage", "ImageEncoder", "ImageError", "ImageOutline",
    "ImageSupport", "fetch_from_peers", "image_support", "open_encoder", "shared_encoder",
]  # fmt: skip
