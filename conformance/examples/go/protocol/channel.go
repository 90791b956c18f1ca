package protocol

import "example.org/dsdp/wire"

// State of a channel (9.2).
type State int

// States of a channel.
const (
	Opening State = iota
	Answered
	Closed
)

// Channel connects two roles for one session.
type Channel struct {
	Number   uint32
	Plane    string
	Mine     bool         // this side opened it
	Opener   wire.Message // the message that opened it
	State    State
	opener   wire.Role
	answerer wire.Role
	// Seat holds the caller's per-channel state.
	Seat any
}

func newChannel(info *wire.Info, number uint32, mine bool, opening wire.Message) *Channel {
	return &Channel{Number: number, Plane: info.Plane, Mine: mine, Opener: opening, opener: info.Senders[0], answerer: info.Receivers[0]}
}

// answers and closes list the messages of each plane that accept and close a channel.
var (
	answers = map[string]bool{"OPENED": true, "ATTACHED": true, "ASSIGNED": true, "ENLISTED": true}
	closes  = map[string]bool{"END": true, "DETACH": true, "RELEASE": true, "DISMISS": true, "ERROR": true}
	news    = map[string]bool{"PROGRESS": true, "WAIT": true}
	// patient lists the messages that the opener may send only after the channel is accepted.
	patient = map[string]bool{"VERIFY": true, "FOLLOW": true, "PREPARE": true, "COMMIT": true}
)

// closed reports whether a channel has been closed or its number was skipped (CH-2).
func (c *Connection) closed(number uint32) bool {
	if number == 0 {
		return false
	}
	if channel := c.Channels[number]; channel != nil {
		return channel.State == Closed
	}
	if (number%2 == 1) == c.Dialer {
		return number <= c.own.highest
	}
	return number <= c.peer.highest
}

// checkNumber validates the number of a channel that the peer opens (CH-1, CH-2).
func (c *Connection) checkNumber(number uint32) *wire.Refusal {
	if (number%2 == 1) == c.Dialer {
		return wire.Refuse(wire.ChannelMisused, "CH-1", "channel %d has the wrong parity", number)
	}
	if number <= c.peer.highest {
		return wire.Refuse(wire.ChannelMisused, "CH-2", "channel %d after channel %d", number, c.peer.highest)
	}
	return nil
}

// opened validates an opening message from the peer (CH-1, CH-2, C-9, CH-5).
func (c *Connection) opened(info *wire.Info, number uint32, message wire.Message) (*Channel, *wire.Refusal) {
	if refusal := c.checkNumber(number); refusal != nil {
		return nil, refusal
	}
	c.peer.highest = number
	channel := newChannel(info, number, false, message)
	if !hasRole(c.peer.hello, channel.opener) || !hasRole(c.own.hello, channel.answerer) {
		return nil, wire.Refuse(wire.RoleUnsupported, "C-9", "%s goes from %s to %s", info.Name, channel.opener, channel.answerer)
	}
	busy := uint64(0)
	for _, other := range c.Channels {
		if !other.Mine && other.State != Closed {
			busy++
		}
	}
	if busy >= c.own.hello.Limits.MaxChannels {
		return nil, wire.Refuse(wire.Overloaded, "CH-5", "%d channels are open", busy)
	}
	if refusal := checkFeatures(message, c.Features); refusal != nil {
		return nil, refusal
	}
	c.Channels[number] = channel
	return channel, nil
}

func hasRole(hello *wire.Hello, role wire.Role) bool {
	for _, number := range hello.Roles {
		if number == uint64(role) {
			return true
		}
	}
	return false
}

// take checks that a message from the peer is legal on the channel (CH-6, CH-7 and the tables of
// legal messages).
func (c *Channel) take(info *wire.Info) *wire.Refusal {
	if info.Name == "ERROR" {
		return nil
	}
	byOpener := !c.Mine
	role := c.answerer
	if byOpener {
		role = c.opener
	}
	legal := false
	for _, sender := range info.Senders {
		legal = legal || sender == role
	}
	if info.Plane != c.Plane || !legal {
		return unexpected("CH-6", "%s from a %s on a %s channel", info.Name, role, c.Plane)
	}
	early := c.State == Opening
	switch {
	case byOpener && early && patient[info.Name]:
		return unexpected("CH-7", "%s before the answer", info.Name)
	case !byOpener && answers[info.Name] != early && !closes[info.Name] && !news[info.Name]:
		return unexpected("CH-7", "%s where the answer came already, or is due", info.Name)
	}
	return nil
}

// Follow updates the channel's state for a message from either side.
func (c *Channel) Follow(message wire.Message) {
	name := wire.InfoOf(message).Name
	if answers[name] && c.State == Opening {
		c.State = Answered
	}
	if closes[name] {
		c.State = Closed
	}
}

// checkFeatures refuses fields whose feature was not negotiated (C-10). For PROPOSE and VERIFY,
// this is part of their own validation.
func checkFeatures(message wire.Message, features Features) *wire.Refusal {
	switch m := message.(type) {
	case *wire.Block:
		if (m.Origins != nil || m.Drafters != nil) && !features.Has(wire.FeatureOrigins) {
			return wire.Refuse(wire.MessageInvalid, "C-10", "origins without feature ORIGINS")
		}
	case *wire.Assign:
		if m.Follow != nil && !features.Has(wire.FeatureFollowers) {
			return wire.Refuse(wire.MessageInvalid, "C-10", "follow without feature FOLLOWERS")
		}
		if m.Sources != nil && !features.Has(wire.FeatureState) {
			return wire.Refuse(wire.MessageInvalid, "C-10", "sources without feature STATE")
		}
	}
	return nil
}
