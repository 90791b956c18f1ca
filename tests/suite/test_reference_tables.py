"""Double precision gives the exact sampling tables, as the specification claims."""

from decimal import Decimal, localcontext

from conformance.reference import tables


def test_tables_match_50_digit_decimals():
    with localcontext(prec=50):
        ln2 = Decimal(2).ln()
        steps = [Decimal(j) / 4096 for j in range(4097)]
        tails = [-(1 - x / 2).ln() / (x / 2) if x else 1 for x in steps]
        exact = (
            [2**24 * (1 + x).ln() / ln2 for x in steps],
            [2**24 * (x / ln2).ln() / ln2 for x in tails],
            [2**32 * (-x * ln2).exp() for x in steps],
        )
    for table, values in zip(tables(), exact, strict=True):
        errors = [abs(entry - value) for entry, value in zip(table, values, strict=True)]
        assert max(errors) < 0.5 - 1e-5  # The specification's distance from a tie.
