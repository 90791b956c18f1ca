"""Everything that live cases are written with. It holds no case.

- ``harness`` is what a case is given, and ``peer`` one of its connections. ``sessions`` knows TM-1's answers.
- There is one mock for each role: ``client``, ``leader``, ``verifier``, ``drafter``, ``voter`` and ``guest``. ``head``
  and ``pool`` are the verifier that uses a stage. Mocks compare what they receive only with TM-1 and with their own
  script. Every rule that holds in all cases belongs to :mod:`conformance.referee`.
- ``register`` has the decorators, and ``refusals`` the table form for invalid input.
- The other modules are scripts and scenario bases that several case modules share.
"""

from conformance.live._kit import happy  # noqa: F401  (It fills `harness.HAPPY_PATHS`.)
