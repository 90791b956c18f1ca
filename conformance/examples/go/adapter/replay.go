package adapter

import "example.org/dsdp/replay"

func replayVerb(in *struct{ Transcript replay.Transcript }) (any, error) {
	return replay.Read(&in.Transcript), nil
}
