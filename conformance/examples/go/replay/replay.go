// Package replay passively validates recorded connections and reports their final state
// (conformance/IMPLEMENTERS.md, "replay").
package replay

import (
	"fmt"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Transcript is what one node received and sent.
type Transcript struct {
	Recorder    []byte
	Connections []struct {
		Side string
		Peer []byte
	}
	Steps []Step
}

// Step is a piece of a byte stream, or the loss of a link.
type Step struct {
	Connection int
	Direction  string // in, out or lost
	Bytes      []byte
}

// Conclusions is the result of a "replay" request.
type Conclusions struct {
	Frames      [][5]any
	Connections []map[string]any
	Channels    []map[string]any
	Counts      []map[string]any `json:"books"`
	Violation   *Violation
}

// Violation is the first frame that has to be refused.
type Violation struct {
	Frame      int
	Connection int
	Channel    uint32
	Code       string
	Scope      string
	Clause     string
}

// line is one of the connections.
type line struct {
	*protocol.Connection
	number int
	in     wire.Splitter
	out    wire.Splitter
}

type reader struct {
	own      []byte
	lines    []*line
	frames   [][5]any
	channels []*follower
	sessions map[string]*session
	order    []*session // sessions that the recording node leads, in order of their first ASSIGN
	voter    *protocol.Voter
}

// Read replays a transcript to its end, or to the first violation.
func Read(t *Transcript) *Conclusions {
	r := &reader{own: t.Recorder, frames: [][5]any{}, sessions: map[string]*session{}, voter: protocol.NewVoter(t.Recorder)}
	for i, c := range t.Connections {
		r.lines = append(r.lines, &line{Connection: protocol.NewConnection(c.Side == "dialer", t.Recorder, c.Peer), number: i})
	}
	var violation *Violation
	for i := 0; i < len(t.Steps) && violation == nil; i++ {
		violation = r.step(&t.Steps[i])
	}
	return r.conclude(violation)
}

func (r *reader) step(s *Step) *Violation {
	l := r.lines[s.Connection]
	switch s.Direction {
	case "in":
		l.in.Add(s.Bytes)
		return r.receive(l)
	case "out":
		l.out.Limit = 1 << 24
		l.out.Add(s.Bytes)
		for frame, whole, _ := l.out.Next(); whole; frame, whole, _ = l.out.Next() {
			r.sent(l, frame)
		}
	default:
		l.Lost()
		r.closed(l)
	}
	return nil
}

func (r *reader) note(l *line, direction string, f wire.Frame, fate string) {
	name := fmt.Sprintf("%#02x", f.Type)
	if info := wire.Messages[f.Type]; info != nil {
		name = info.Name
	}
	r.frames = append(r.frames, [5]any{l.number, direction, f.Channel, name, fate})
}

func (r *reader) receive(l *line) *Violation {
	for {
		l.in.Limit = l.Limit()
		frame, whole, refusal := l.in.Next()
		if refusal != nil {
			return r.violation(l, 0, refusal)
		}
		if !whole {
			return nil
		}
		message, channel, fate, refusal := l.Receive(frame)
		if refusal == nil && channel != nil {
			refusal = r.judge(l, channel, message)
		}
		if refusal != nil {
			return r.violation(l, frame.Channel, refusal)
		}
		r.note(l, "in", frame, [...]string{protocol.Taken: "taken", protocol.Ignored: "ignored", protocol.Dropped: "dropped"}[fate])
		if l.Done() {
			r.closed(l)
		}
	}
}

func (r *reader) violation(l *line, channel uint32, refusal *wire.Refusal) *Violation {
	v := &Violation{Frame: len(r.frames), Connection: l.number, Channel: channel,
		Code: refusal.Code.String(), Scope: "session", Clause: refusal.Clause}
	if refusal.EndsConnection(channel) {
		v.Channel, v.Scope = 0, "connection"
	}
	return v
}

// sent applies a frame that the recording node sent.
func (r *reader) sent(l *line, frame wire.Frame) {
	message, _ := wire.Decode(frame)
	if message == nil {
		r.note(l, "out", frame, "ignored")
		return
	}
	r.note(l, "out", frame, "taken")
	if channel := l.Sent(frame, message); channel != nil {
		r.follow(l, channel, message)
	}
	if l.Done() {
		r.closed(l)
	}
}

func (r *reader) conclude(violation *Violation) *Conclusions {
	c := &Conclusions{Frames: r.frames, Violation: violation,
		Connections: []map[string]any{}, Channels: []map[string]any{}, Counts: []map[string]any{}}
	for _, l := range r.lines {
		about := map[string]any{"state": "handshake"}
		if l.Open() {
			about["state"] = "open"
		}
		if l.Done() {
			about["state"] = "closed"
		}
		if l.Agreed() {
			about["version"], about["features"], about["heartbeat_ms"] = l.Version, []uint64(l.Features), l.HeartbeatMs
			about["roles"] = l.PeerHello().Roles
		}
		c.Connections = append(c.Connections, about)
	}
	for _, f := range r.channels {
		c.Channels = append(c.Channels, f.describe())
	}
	for _, s := range r.order {
		counts := s.trie.Total()
		c.Counts = append(c.Counts, map[string]any{
			"session": s.id, "drafted": counts.Drafted, "accepted": counts.Accepted, "waste": counts.Waste, "live": counts.Live})
	}
	return c
}
