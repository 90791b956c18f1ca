package node

import (
	"context"
	"crypto/sha1"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
)

// Constants of W-2 and RFC 6455.
const (
	subprotocol     = "dsdp.tls.1"
	acceptSuffix    = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
	maxControlBytes = 125

	opContinuation = 0
	opBinary       = 2
	opClose        = 8
	opPing         = 9
	opPong         = 10
)

// webSocket is the dialer's side of a WebSocket as a byte stream, for nodes behind an HTTP proxy (W-1).
type webSocket struct {
	net.Conn
	body      io.Reader
	remaining uint64 // unread bytes of the current frame
}

func dialWebSocket(ctx context.Context, origin string) (net.Conn, error) {
	w := &webSocket{}
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) { w.Conn = info.Conn }})
	request, err := http.NewRequestWithContext(ctx, "GET", origin+"/dsdp/link", nil)
	if err != nil {
		return nil, err
	}
	key := base64.StdEncoding.EncodeToString(random(16))
	request.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"},
		"Sec-WebSocket-Version": {"13"}, "Sec-WebSocket-Key": {key}, "Sec-WebSocket-Protocol": {subprotocol}}
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return nil, err
	}
	accept := sha1.Sum([]byte(key + acceptSuffix))
	if response.StatusCode != http.StatusSwitchingProtocols || response.Header.Get("Sec-WebSocket-Protocol") != subprotocol ||
		response.Header.Get("Sec-WebSocket-Accept") != base64.StdEncoding.EncodeToString(accept[:]) {
		response.Body.Close()
		return nil, fmt.Errorf("no WebSocket with %s: HTTP status %d", subprotocol, response.StatusCode)
	}
	w.body = response.Body
	return w, nil
}

// RemoteAddr hides the proxy's address, which says nothing about the peer's (PL-7).
func (w *webSocket) RemoteAddr() net.Addr { return &net.TCPAddr{} }

func (w *webSocket) Read(data []byte) (int, error) {
	for w.remaining == 0 {
		if err := w.readHeader(); err != nil {
			return 0, err
		}
	}
	if uint64(len(data)) > w.remaining {
		data = data[:w.remaining]
	}
	count, err := w.body.Read(data)
	w.remaining -= uint64(count)
	return count, err
}

// readHeader consumes the header of a data frame, or a whole control frame.
func (w *webSocket) readHeader() error {
	var header [2]byte
	if _, err := io.ReadFull(w.body, header[:]); err != nil {
		return err
	}
	opcode, length := header[0]&0x7f, header[1]
	isData := opcode == opBinary || opcode == opContinuation
	var extra []byte
	switch {
	case isData && length < 126:
		w.remaining = uint64(length)
	case isData && length == 126:
		extra = make([]byte, 2)
	case isData && length == 127:
		extra = make([]byte, 8)
	case (opcode == opPing || opcode == opPong) && length <= maxControlBytes:
		extra = make([]byte, length)
	case opcode == opClose:
		return io.EOF
	default:
		return errors.New("invalid WebSocket frame")
	}
	if _, err := io.ReadFull(w.body, extra); err != nil || opcode == opPong {
		return err
	}
	if opcode == opPing {
		return w.writeFrame(opPong, extra)
	}
	for _, digit := range extra {
		w.remaining = w.remaining<<8 | uint64(digit)
	}
	return nil
}

func (w *webSocket) Write(data []byte) (int, error) {
	if err := w.writeFrame(opBinary, data); err != nil {
		return 0, err
	}
	return len(data), nil
}

// writeFrame sends less than 64 KiB, which holds for a TLS record and for a dialer's handshake.
func (w *webSocket) writeFrame(opcode byte, payload []byte) error {
	frame := []byte{0x80 | opcode, 0x80 | byte(len(payload))}
	if len(payload) >= 126 {
		frame = append(frame[:1], 0x80|126, byte(len(payload)>>8), byte(len(payload)))
	}
	mask := random(4)
	frame = append(frame, mask...)
	for i, value := range payload {
		frame = append(frame, value^mask[i%4])
	}
	_, err := w.Conn.Write(frame)
	return err
}
