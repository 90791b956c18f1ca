"""The former import path of :class:`conformance.referee.ConnectionChecker`."""

from conformance.referee import ConnectionChecker

__all__ = ["ConnectionChecker"]
