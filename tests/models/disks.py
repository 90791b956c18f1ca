"""Limit and measure disk space."""

from huggingface_hub import constants


def use_disk(root, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(root / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(root / "cache"))


def bytes_in(root):
    return sum(path.stat().st_size for path in root.rglob("*") if path.is_file() and not path.is_symlink())
