"""What can go wrong around a node, told to the person who runs it.

Each :class:`NodeError` says what was wrong and where in ``text``, and what to do about it in ``advice``; ``str()``
gives both. Protocol faults of a peer are :class:`dsdproto.errors.PeerError`; these here never travel.
"""

from __future__ import annotations

from dsdproto.errors import DsdpError, NodeError


class UsageError(DsdpError):
    """The command line asks for something that makes no sense; the text says what to write instead."""


def leaves(fault: BaseException) -> list[BaseException]:
    """The faults of a group and of the groups in it; of a fault that is no group, itself."""
    if isinstance(fault, BaseExceptionGroup):
        return [leaf for inner in fault.exceptions for leaf in leaves(inner)]
    return [fault]


def first_fault(fault: BaseException) -> BaseException:
    """The first fault of a group, Ctrl-C before any other; a fault that is no group is itself."""
    found = leaves(fault)
    interrupts = [leaf for leaf in found if isinstance(leaf, KeyboardInterrupt)]
    return (interrupts or found)[0]


class ConfigError(NodeError):
    """A node cannot be run as configured."""

    code = "config"
