"""Taking the images out of a body changes nothing that its parser sees."""

import base64
import json
import random
from contextlib import closing

import pytest

from reference_nodes.http.base import spooled_body
from reference_nodes.http.base.spooled_body import SpooledBody, claim_image


def parse(text):
    return [(other, claim_image(image)()) for other, image in json.loads(text)]


@pytest.mark.trio
async def test_random_bodies(monkeypatch):
    monkeypatch.setattr(spooled_body, "MAX_BODY_IN_MEMORY", 5000)
    for seed in range(200):
        print("seed", seed)
        rng = random.Random(seed)
        monkeypatch.setattr(spooled_body, "BLOCK_BYTES", rng.randint(1, 900))
        words = ['"', "\\", "A" * 300, "日" * 99, " ", "data:,", "." * 700]
        items = [("".join(rng.choices(words, k=4)), rng.randbytes(rng.randint(200, 900))) for _ in range(4)]
        encode = rng.choice([base64.b64encode, base64.encodebytes, base64.urlsafe_b64encode])
        prefix = rng.choice(["", "data:image/png;base64,"])
        text = json.dumps([(other, prefix + encode(data).decode()) for other, data in items])
        with closing(SpooledBody()) as body:
            await body.write(text.replace(*rng.choice([("/", "\\/"), ("+", "\\u002B"), ("", "")])).encode())
            assert body.parse(parse)[0] == items
