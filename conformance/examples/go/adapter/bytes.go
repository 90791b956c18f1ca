package adapter

import (
	"strings"

	"example.org/dsdp/wire"
)

type bytesRequest struct {
	Layer      string
	Bytes      []byte
	MaxPayload *int
	End        *bool
}

type frameAnswer struct {
	Type    uint64
	Channel uint32
	Payload []byte
}

// decode handles the "decode" request: it parses bytes at the given layer.
func decode(r *bytesRequest) (any, error) {
	switch r.Layer {
	case "cbor":
		item, refusal := wire.ParseItem(r.Bytes)
		if refusal != nil {
			return nil, refusal
		}
		return map[string]any{"item": plainItem(item)}, nil
	case "frame":
		frames, rest, refusal := split(r.Bytes, wire.Or(r.MaxPayload, wire.MaxPayload), wire.Or(r.End, true))
		if refusal != nil {
			return nil, refusal
		}
		answers := make([]frameAnswer, len(frames))
		for i, f := range frames {
			answers[i] = frameAnswer{uint64(f.Type), f.Channel, append([]byte{}, f.Payload...)}
		}
		return struct {
			Frames []frameAnswer
			Rest   int
		}{answers, rest}, nil
	case "message":
		return decodeMessage(r.Bytes)
	}
	return nil, unsupported("layer " + r.Layer)
}

func split(data []byte, limit int, end bool) ([]wire.Frame, int, *wire.Refusal) {
	splitter := wire.Splitter{Limit: limit}
	splitter.Add(data)
	frames := []wire.Frame{}
	for {
		frame, whole, refusal := splitter.Next()
		if refusal != nil {
			return nil, 0, refusal
		}
		if !whole {
			break
		}
		frames = append(frames, frame)
	}
	if end && splitter.Rest() > 0 {
		return nil, 0, wire.Refuse(wire.FrameMalformed, "F-5", "%d bytes of an unfinished frame", splitter.Rest())
	}
	return frames, splitter.Rest(), nil
}

type messageAnswer struct {
	Type    string
	Channel uint32
	Fields  wire.Message
}

func decodeMessage(data []byte) (any, error) {
	frames, _, refusal := split(data, wire.MaxPayload, true)
	if refusal != nil {
		return nil, refusal
	}
	if len(frames) != 1 {
		return nil, wire.Refuse(wire.FrameMalformed, "F-5", "%d frames where one is expected", len(frames))
	}
	message, refusal := wire.Decode(frames[0])
	if refusal != nil {
		return nil, refusal
	}
	answer := messageAnswer{Type: "ignored", Channel: frames[0].Channel}
	if message == nil {
		return map[string]any{"message": map[string]any{"type": answer.Type, "channel": answer.Channel}}, nil
	}
	answer.Type, answer.Fields = wire.InfoOf(message).Name, message
	return struct{ Message messageAnswer }{answer}, nil
}

type encodeRequest struct {
	Type    string
	Channel uint32
	Fields  any
}

// encode handles the "encode" request: it returns a message's canonical encoding.
func encode(r *encodeRequest) (any, error) {
	message, err := readMessage(r.Type, r.Fields)
	if err != nil {
		return nil, err
	}
	return struct{ Bytes []byte }{wire.Encode(r.Channel, message).Append(nil)}, nil
}

// layerOf returns the protocol layer that a refusal's error code belongs to.
func layerOf(code wire.Code, otherwise string) string {
	switch name := code.String(); {
	case strings.HasPrefix(name, "FRAME_"):
		return "frame"
	case strings.HasPrefix(name, "CBOR_"):
		return "cbor"
	}
	return otherwise
}
