"""Image paths as terminals insert them."""

import shlex

from reference_nodes.cli.dropped_images import find_images, with_dropped_images
from reference_nodes.text.image_input import content_of, replace_images


def test_spellings_of_a_dropped_path(tmp_path):
    file = tmp_path / "Bob's photo.png (1).JPG"
    file.write_bytes(b"photo")
    escaped = "".join(f"\\{letter}" if letter in " '()" else letter for letter in str(file))
    for typed in (str(file), shlex.quote(str(file)), f'"{file}"', escaped, file.as_uri()):
        text = f"What's in {typed}?"
        before, image, after = parts = with_dropped_images(text, "auto", True, "/image")
        assert (before, image.data, after) == ("What's in ", b"photo", "?")
        assert replace_images([{"content": content_of(parts)}], [image.typed_path]) == ({"content": text},)
        assert with_dropped_images(f"Log:\n{text}", "auto", True, "/image") == [f"Log:\n{text}"]


def test_mentions_are_not_attached(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.png").write_bytes(b"photo")
    text = f"a.png ./b.png ./a.png.bak https://host.invalid{tmp_path}/a.png and ./a.png."
    assert [text[place.start :] for place, _ in find_images(text)] == ["./a.png."]
