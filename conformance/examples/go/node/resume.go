package node

import (
	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// maxBlock is the maximum number of tokens in one BLOCK.
const maxBlock = 256

// reading is a client that has resumed its stream at this voter (section 16.9).
type reading struct {
	port     *port
	position uint64
	digest   []byte
	profile  []byte // as sent in OPENED; nil until then
	model    string
}

// resume accepts a reconnecting client.
func (v *voter) resume(p *port, m *wire.Resume) *wire.Refusal {
	l, refusal := v.CheckResume(m)
	if refusal != nil {
		return refusal
	}
	w := v.watch(l)
	r := &reading{port: p, position: m.Position, digest: m.Digest}
	w.readers = append(w.readers, r)
	over := func() {
		for i, other := range w.readers {
			if other == r {
				w.readers = append(append([]*reading(nil), w.readers[:i]...), w.readers[i+1:]...)
				break
			}
		}
		v.keep(w)
	}
	p.lost = func(*wire.Refusal) { over() }
	p.take = func(wire.Message) *wire.Refusal { // CLOSE
		p.send(&wire.End{Finish: wire.FinishClosed, Position: r.position, Digest: r.digest})
		over()
		return nil
	}
	v.serve(w)
	return nil
}

// serve sends to each reader what is known to be committed.
func (v *voter) serve(w *watch) {
	for _, r := range append([]*reading(nil), w.readers...) {
		if !r.port.closed && r.position <= w.ledger.Committed {
			r.serve(w.ledger)
		}
		if r.port.closed {
			r.port.lost(nil)
		}
	}
}

func (r *reading) serve(l *protocol.Ledger) {
	if r.profile == nil {
		if !l.Log.Has(r.position, r.digest) {
			r.port.refuse(wire.Refuse(wire.PrefixUnknown, "Q-52", "the committed prefix at %d is another one", r.position))
			return
		}
		r.model, r.profile = l.Model, l.Profile
		r.port.send(&wire.Opened{Position: r.position, Model: l.Model, Profile: l.Profile, ProfileText: l.Text,
			Group: l.Group, View: &l.Promised})
	}
	if r.model != l.Model || string(r.profile) != string(l.Profile) {
		r.port.refuse(wire.Refuse(wire.ViewStale, "Q-54", "view %d has another target", l.Promised))
		return
	}
	for r.position < l.Committed {
		tokens := l.Log.From(r.position)[:l.Committed-r.position]
		if len(tokens) > maxBlock {
			tokens = tokens[:maxBlock]
		}
		r.port.send(&wire.Block{Position: r.position, Tokens: tokens})
		r.position += uint64(len(tokens))
	}
	digest := l.Log.At(r.position)
	r.digest = digest[:]
	if l.Ended {
		r.port.send(&wire.End{Finish: *l.Finish, Position: r.position, Digest: r.digest})
	}
}
