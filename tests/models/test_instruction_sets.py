"""Each of x86's instruction sets gives the bits of the code for a processor without any. ARM: tests/platforms."""

from __future__ import annotations

import platform

import pytest
from llvmlite import ir

from dsdpmodels.own._isa import X86, _x86
from dsdpmodels.own.jit import Emitter, Library, host_features, i32
from dsdpmodels.own.kernels import compile_product
from dsdpmodels.own.matrix8 import Bytes
from dsdpmodels.own.matrix16 import Words
from dsdpmodels.own.panels import product
from dsdpmodels.own.products import i8
from dsdpmodels.own.quantised import Nibbles
from tests.models.products import HEIGHTS, multiplied, operands

HERE = _x86.x86(host_features())
pytestmark = pytest.mark.skipif(not HERE.avx2, reason=f"needs AVX2, which this {platform.machine()} lacks")


def spelled_out(e: Emitter, sums: ir.Value, weights: ir.Value, values: ir.Value) -> ir.Value:
    """`vpdpbusd` by its definition, for processors that lack it."""
    b, count = e.b, 4 * sums.type.count
    wide, narrow = ir.VectorType(i32, count), ir.VectorType(i8, count)
    products = b.mul(b.zext(b.bitcast(weights, narrow), wide), b.sext(b.bitcast(values, narrow), wide))
    for byte in range(4):
        sums = b.add(sums, e.lanes(range(byte, count, 4), products))
    return sums


@pytest.mark.parametrize("avx512", [False, True], ids=["AVX2", "AVX-512"])
@pytest.mark.parametrize(
    ("bits", "option"),
    [
        (4, False),
        pytest.param(4, True, id="4-VNNI", marks=() if HERE.vnni else pytest.mark.slow),
        (8, False),
        (16, False),
        pytest.param(16, True, id="16-one stream", marks=pytest.mark.slow),
    ],
)
def test_the_bits_are_the_same(monkeypatch: pytest.MonkeyPatch, bits: int, option: bool, avx512: bool) -> None:
    vnni = bits == 4 and option
    if avx512 and not HERE.avx512 and not vnni:
        pytest.skip("this processor has no AVX-512")
    if vnni and not (HERE.vnni and avx512 <= HERE.avx512):
        monkeypatch.setattr(_x86, "_dot", spelled_out)
    isa, module = X86(True, True, True, avx512, vnni), ir.Module("tiles")
    product(module, Words(one_stream=option, isa=isa) if bits == 16 else {4: Nibbles, 8: Bytes}[bits](isa=isa))
    gemm, (x, packed) = Library(module).function("gemm"), operands(bits)
    expected = multiplied(compile_product(bits, "", "").function("gemm"), x, packed)
    for rows in HEIGHTS:
        assert multiplied(gemm, x[:rows], packed).tobytes() == expected[:rows].tobytes(), f"{rows} rows"
