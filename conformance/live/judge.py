"""The former import path of :class:`conformance.referee.Judge`."""

from conformance.referee import Judge

__all__ = ["Judge"]
