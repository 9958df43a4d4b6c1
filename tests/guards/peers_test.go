// The calls that fanouts and gateways make on a peer port. The field numbers are those of proto/tailwater.

package guards

import (
	"context"
	"errors"
	"slices"
	"strconv"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

const tail = "/tailwater.tail.v1.Tail/"

// version is the field that begins each first message.
var version = []byte{1 << 3, 1}

var peerWays = map[string]way{"tail": follows, "transfer": transfers, "forward": forwardsRead, "secret": learnsSecret}

func follows(ctx context.Context, r request) (func() error, error) {
	return once(askPeer(ctx, r, tail+"Follow", slices.Concat(version, nest(3, nil))))
}

func transfers(ctx context.Context, r request) (func() error, error) {
	return once(askPeer(ctx, r, tail+"Transfer", version))
}

// forwardsRead asks for the leader's position, as a fanout does for a linearizable read.
func forwardsRead(ctx context.Context, r request) (func() error, error) {
	hello := nest(1, slices.Concat(version, id(2, r.to.ClusterID), id(4, r.to.ID)))
	return once(askPeer(ctx, r, "/tailwater.write.v1.WritePlane/Exchange", slices.Concat(hello, nest(2, nest(3, nil)))))
}

// learnsSecret asks for the secret with which a gateway signs the names of its clients.
func learnsSecret(ctx context.Context, r request) (func() error, error) {
	description, err := askPeer(ctx, r, tail+"Describe", version)
	if err == nil && len(field(field(description, 1), 16)) == 0 {
		err = errors.New("the description has no secret")
	}
	return once(nil, err)
}

// askPeer returns the first response.
func askPeer(ctx context.Context, r request, method string, fields []byte) ([]byte, error) {
	var sent, received emptypb.Empty
	sent.ProtoReflect().SetUnknown(fields)
	stream, err := openStream(ctx, r, method, &sent)
	if err == nil {
		err = stream.RecvMsg(&received)
	}
	return received.ProtoReflect().GetUnknown(), err
}

// once is the result of a way that has received its only response already.
func once(_ []byte, err error) (func() error, error) { return func() error { return nil }, err }

func id(number protowire.Number, hex string) []byte {
	return protowire.AppendFixed64(protowire.AppendTag(nil, number, protowire.Fixed64Type), must(strconv.ParseUint(hex, 16, 64)))
}

func nest(number protowire.Number, message []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), message)
}

// field returns a field of bytes, or a nested message.
func field(message []byte, wanted protowire.Number) []byte {
	for len(message) > 0 {
		number, _, size := protowire.ConsumeField(message)
		if number == wanted {
			value, _ := protowire.ConsumeBytes(message[protowire.SizeTag(number):])
			return value
		}
		message = message[size:]
	}
	return nil
}
