package protocol

import (
	"crypto/sha256"

	"example.org/dsdp/wire"
)

// Version is the protocol version that this package implements.
const Version = 1

// Features lists the negotiated feature numbers in ascending order (C-8).
type Features []uint64

// Has reports whether a feature was negotiated.
func (f Features) Has(feature uint64) bool {
	for _, number := range f {
		if number == feature {
			return true
		}
	}
	return false
}

// Implemented lists the features that all nodes of this example support. Verifiers also support
// FOLLOWERS.
var Implemented = Features{wire.FeatureTrees, wire.FeatureScores, wire.FeatureOrigins, wire.FeatureProgress}

// GreaseFeatures and GreaseKeys are sent, and never have an effect.
var (
	GreaseFeatures = Features{0x0a0b, 0x1a1b, 0x2a2b, 0x3a3b, 0x4a4b, 0x5a5b, 0x6a6b, 0x7a7b}
	GreaseKeys     = []uint64{33, 35, 37, 39}
)

// Agreement is the result of negotiating two HELLO messages (C-6 to C-8).
type Agreement struct {
	Version     uint64
	Features    Features
	HeartbeatMs uint64
	Negotiated  [32]byte
}

// CheckHello validates version, features and roles of a peer's HELLO (C-7, R-1).
func CheckHello(h *wire.Hello) *wire.Refusal {
	if h.VersionMin > Version || h.VersionMax < Version {
		return wire.Refuse(wire.VersionUnsupported, "C-7", "versions %d to %d, this node speaks 1 to 1", h.VersionMin, h.VersionMax)
	}
	for _, feature := range h.Features {
		if feature%2 == 0 {
			return wire.Refuse(wire.VersionUnsupported, "R-1", "feature %d is unknown", feature)
		}
	}
	for _, role := range h.Roles {
		if role%2 == 0 && role != uint64(wire.RoleLeader) && role != uint64(wire.RoleVerifier) {
			return wire.Refuse(wire.VersionUnsupported, "R-1", "role %d is unknown", role)
		}
	}
	return nil
}

// Negotiate computes the agreement between two HELLO messages. The payloads must be the exact bytes
// from the wire (C-6).
func Negotiate(acceptor, dialer *wire.Hello, acceptorPayload, dialerPayload []byte) Agreement {
	a := Agreement{Version: least(acceptor.VersionMax, dialer.VersionMax), Features: Features{},
		HeartbeatMs: least(acceptor.Limits.HeartbeatMs, dialer.Limits.HeartbeatMs)}
	numbers := []wire.Item{}
	for _, feature := range acceptor.Features {
		if Features(dialer.Features).Has(feature) && !GreaseFeatures.Has(feature) {
			a.Features = append(a.Features, feature)
			numbers = append(numbers, feature)
		}
	}
	outcome := wire.AppendItem(nil, wire.Map{{Key: 1, Value: a.Version}, {Key: 2, Value: numbers}})
	a.Negotiated = sha256.Sum256(append(append(append([]byte(nil), acceptorPayload...), dialerPayload...), outcome...))
	return a
}

func least(a, b uint64) uint64 {
	if a < b {
		return a
	}
	return b
}
