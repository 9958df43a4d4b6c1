// The ways to make a call: gRPC, JSON and websockets on the client ports, and the calls of fanouts and gateways on
// the peer ports.

package guards

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// A request is a call with all that a way needs to send it.
type request struct {
	call
	url, key, token, origin string
	tls                     *tls.Config
	// to is set for a peer port.
	to status
}

// A way sends a request, and returns a function that waits for the next response. The connection ends with the context.
type way func(context.Context, request) (receive func() error, err error)

var ways = map[string]way{"gRPC": byGRPC, "JSON": byJSON, "websocket": byWebsocket}

// A call is a method of etcd's API, with its messages.
type call struct {
	method, path string
	message      func(key []byte) proto.Message
	response     proto.Message
}

var (
	read = call{"KV/Range", "kv/range", func(key []byte) proto.Message { return &pb.RangeRequest{Key: key} }, &pb.RangeResponse{}}

	remove = call{"KV/DeleteRange", "kv/deleterange", func(key []byte) proto.Message {
		return &pb.DeleteRangeRequest{Key: key}
	}, &pb.DeleteRangeResponse{}}

	watch = call{"Watch/Watch", "watch", func(key []byte) proto.Message {
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}}
	}, &pb.WatchResponse{}}
)

func put(valueBytes int) call {
	return call{"KV/Put", "kv/put", func(key []byte) proto.Message {
		return &pb.PutRequest{Key: key, Value: make([]byte, valueBytes)}
	}, &pb.PutResponse{}}
}

// longRead never reaches the leader, which would apply its own limit.
func longRead(keyBytes int) call {
	return call{read.method, read.path, func([]byte) proto.Message { return read.message(make([]byte, keyBytes)) }, read.response}
}

func txn(puts int) call {
	return call{"KV/Txn", "kv/txn", func(key []byte) proto.Message {
		txn := &pb.TxnRequest{}
		for at := range puts {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "%s/%d", key, at)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		return txn
	}, &pb.TxnResponse{}}
}

func connect(ctx context.Context, url string, settings *tls.Config) (*clientv3.Client, error) {
	if !strings.HasPrefix(url, "https:") {
		settings = nil
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, TLS: settings, Logger: zap.NewNop()})
	if err == nil {
		context.AfterFunc(ctx, func() { client.Close() })
	}
	return client, err
}

// openStream uses the client's connection directly, because its retries would hide a refusal or a disconnection.
func openStream(ctx context.Context, r request, method string, message proto.Message) (grpc.ClientStream, error) {
	client, err := connect(ctx, r.url, r.tls)
	if err != nil {
		return nil, err
	}
	if r.token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", r.token)
	}
	stream, err := client.ActiveConnection().NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return nil, err
	}
	// If this fails, receiving gives the reason.
	stream.SendMsg(message)
	return stream, nil
}

func byGRPC(ctx context.Context, r request) (func() error, error) {
	stream, err := openStream(ctx, r, "/etcdserverpb."+r.method, r.message([]byte(r.key)))
	return func() error {
		response := proto.Clone(r.response)
		err := stream.RecvMsg(response)
		if watched, ok := response.(*pb.WatchResponse); ok && watched.Canceled {
			return errors.New("the watch is cancelled: " + watched.CancelReason)
		}
		return err
	}, err
}

func byJSON(ctx context.Context, r request) (func() error, error) {
	response, err := r.send(ctx, http.MethodPost, "/v3/"+r.path, r.json())
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		return nil, refusalIn(response)
	}
	lines := json.NewDecoder(response.Body)
	return func() error {
		var line json.RawMessage
		if err := lines.Decode(&line); err != nil {
			return err
		}
		return errorIn(line)
	}, nil
}

func byWebsocket(ctx context.Context, r request) (func() error, error) {
	dialer := websocket.Dialer{NetDialContext: r.dial, TLSClientConfig: r.tls}
	connection, response, err := dialer.DialContext(ctx, strings.Replace(r.httpURL(), "http", "ws", 1)+"/v3/"+r.path, r.header())
	if errors.Is(err, websocket.ErrBadHandshake) {
		return nil, refusalIn(response)
	} else if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { connection.Close() })
	return func() error {
		_, line, err := connection.ReadMessage()
		if err != nil {
			return err
		}
		return errorIn(line)
	}, connection.WriteMessage(websocket.TextMessage, r.json())
}

func (r request) json() []byte { return must(protojson.Marshal(r.message([]byte(r.key)))) }

func (r request) send(ctx context.Context, method, path string, body []byte) (*http.Response, error) {
	sent := must(http.NewRequestWithContext(ctx, method, r.httpURL()+path, bytes.NewReader(body)))
	sent.Header = r.header()
	transport := &http.Transport{DialContext: r.dial, TLSClientConfig: r.tls}
	context.AfterFunc(ctx, transport.CloseIdleConnections)
	return transport.RoundTrip(sent)
}

func (r request) header() http.Header {
	// With auth, JSON calls are otherwise refused for having a certificate.
	header := http.Header{"Tailwater-Ignore-Certificate": {"true"}}
	for name, value := range map[string]string{"Authorization": r.token, "Origin": r.origin} {
		if value != "" {
			header.Set(name, value)
		}
	}
	return header
}

func (r request) httpURL() string {
	if strings.HasPrefix(r.url, "unix:") {
		return "http://localhost"
	}
	return r.url
}

func (r request) dial(ctx context.Context, network, address string) (net.Conn, error) {
	if path, ok := strings.CutPrefix(r.url, "unix://"); ok {
		network, address = "unix", path
	}
	return new(net.Dialer).DialContext(ctx, network, address)
}

func refusalIn(response *http.Response) error {
	body, _ := io.ReadAll(response.Body)
	return fmt.Errorf("HTTP %d: %s", response.StatusCode, bytes.Join(bytes.Fields(body), []byte(" ")))
}

// errorIn fails unless a line of JSON is a response, or one of a watch that goes on.
func errorIn(line []byte) error {
	var parsed struct {
		Header any
		Result *struct{ Canceled bool }
	}
	if json.Unmarshal(line, &parsed) == nil && (parsed.Header != nil || parsed.Result != nil && !parsed.Result.Canceled) {
		return nil
	}
	return errors.New(string(bytes.TrimSpace(line)))
}
