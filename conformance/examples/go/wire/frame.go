package wire

import "encoding/binary"

// Constants from sections 7 and 20.2.
const (
	HeaderBytes         = 8
	MaxPayload          = 1 << 20
	MaxHandshakePayload = 1 << 16
)

// Frame is one frame (F-1).
type Frame struct {
	Type    byte
	Channel uint32
	Payload []byte
}

// Append adds the frame's bytes to data.
func (f Frame) Append(data []byte) []byte {
	var header [HeaderBytes]byte
	binary.BigEndian.PutUint32(header[0:4], uint32(len(f.Payload))<<8|uint32(f.Type))
	binary.BigEndian.PutUint32(header[4:8], f.Channel)
	return append(append(data, header[:]...), f.Payload...)
}

// Splitter reassembles frames from arbitrary chunks of a byte stream (F-4).
type Splitter struct {
	// Limit is the maximum payload size to accept (F-2).
	Limit int
	rest  []byte
}

// Add buffers the next bytes of the stream.
func (s *Splitter) Add(data []byte) {
	s.rest = append(s.rest, data...)
}

// Rest returns the number of buffered bytes not yet returned as a frame.
func (s *Splitter) Rest() int {
	return len(s.rest)
}

// Next returns the next complete frame, or false if more bytes are needed. It checks the length in
// the header before the payload has arrived (F-3).
func (s *Splitter) Next() (Frame, bool, *Refusal) {
	if len(s.rest) < HeaderBytes {
		return Frame{}, false, nil
	}
	head := binary.BigEndian.Uint32(s.rest)
	length := int(head >> 8)
	frame := Frame{Type: byte(head), Channel: binary.BigEndian.Uint32(s.rest[4:])}
	if length > s.Limit {
		return frame, false, Refuse(FrameTooLong, "F-2", "a payload of %d bytes, at most %d are taken", length, s.Limit)
	}
	if len(s.rest) < HeaderBytes+length {
		return frame, false, nil
	}
	frame.Payload = append([]byte(nil), s.rest[HeaderBytes:HeaderBytes+length]...)
	s.rest = s.rest[HeaderBytes+length:]
	return frame, true, nil
}
