package node

import (
	"crypto/tls"
	"sync"
	"time"
)

// maxQueued limits the bytes queued for a slow peer.
const maxQueued = 64 << 20

// outbox is the queue of outgoing frames. Heartbeats and other control frames have priority, so
// bulk data delays them by at most one frame (H-4).
type outbox struct {
	mutex  sync.Mutex
	wake   *sync.Cond
	urgent [][]byte
	rest   [][]byte
	bytes  int
	last   bool // no more frames are accepted
	closed bool
}

func newOutbox() *outbox {
	o := &outbox{}
	o.wake = sync.NewCond(&o.mutex)
	return o
}

// add queues a frame and reports whether the queue is within its limit.
func (o *outbox) add(frame []byte, urgent bool) bool {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if o.closed || o.last {
		return true
	}
	if urgent {
		o.urgent = append(o.urgent, frame)
	} else {
		o.rest = append(o.rest, frame)
	}
	o.bytes += len(frame)
	o.wake.Signal()
	return o.bytes <= maxQueued
}

// finish closes the connection once the queue is flushed.
func (o *outbox) finish() {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.last = true
	o.wake.Signal()
}

func (o *outbox) close() {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.closed = true
	o.wake.Signal()
}

// take blocks until there is data to write. It returns nil when the outbox is finished.
func (o *outbox) take() []byte {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	for len(o.urgent)+len(o.rest) == 0 && !o.last && !o.closed {
		o.wake.Wait()
	}
	if o.closed || len(o.urgent)+len(o.rest) == 0 {
		return nil
	}
	from := &o.urgent
	if len(o.urgent) == 0 {
		from = &o.rest
	}
	// Coalesce small frames into one write.
	data := (*from)[0]
	*from = (*from)[1:]
	for len(*from) > 0 && len(data)+len((*from)[0]) < 1<<14 {
		data = append(data, (*from)[0]...)
		*from = (*from)[1:]
	}
	o.bytes -= len(data)
	return data
}

// lingering is how long to stay open so that the last bytes reach the peer (E-6).
const lingering = 2 * time.Second

func (o *outbox) write(connection *tls.Conn) {
	for data := o.take(); data != nil; data = o.take() {
		if _, err := connection.Write(data); err != nil {
			connection.Close()
			return
		}
	}
	connection.CloseWrite()
	connection.SetReadDeadline(time.Now().Add(lingering))
}
