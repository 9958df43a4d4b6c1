// Command go makes calls with grpc-go. ../../clients.py describes its arguments, input and output.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

type options struct {
	Window     int32
	HeaderList uint32
	PingMs     time.Duration
}

type command struct {
	ID       int
	Path     string
	Request  []byte
	Metadata map[string]string
}

// output writes whole lines, also for concurrent calls.
var output = log.New(os.Stdout, "", 0)

// bytesCodec passes messages on as they are.
type bytesCodec struct{}

func (bytesCodec) Name() string                        { return "proto" }
func (bytesCodec) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (bytesCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = append([]byte(nil), data...)
	return nil
}

func main() {
	var chosen options
	check(json.Unmarshal([]byte(os.Args[3]), &chosen))
	connection, err := grpc.NewClient(os.Args[1], dialOptions(os.Args[2], chosen)...)
	check(err)
	for input := json.NewDecoder(bufio.NewReader(os.Stdin)); input.More(); {
		var next command
		check(input.Decode(&next))
		go func() { output.Printf("%d status %d", next.ID, status.Code(call(connection, next))) }()
	}
}

func dialOptions(certificate string, chosen options) []grpc.DialOption {
	security := insecure.NewCredentials()
	if certificate != "" {
		var err error
		security, err = credentials.NewClientTLSFromFile(certificate, "")
		check(err)
	}
	all := []grpc.DialOption{grpc.WithTransportCredentials(security)}
	if chosen.Window != 0 {
		all = append(all, grpc.WithStaticStreamWindowSize(chosen.Window), grpc.WithStaticConnWindowSize(chosen.Window))
	}
	if chosen.HeaderList != 0 {
		all = append(all, grpc.WithMaxHeaderListSize(chosen.HeaderList))
	}
	if chosen.PingMs != 0 {
		pings := keepalive.ClientParameters{Time: chosen.PingMs * time.Millisecond, PermitWithoutStream: true}
		all = append(all, grpc.WithKeepaliveParams(pings))
	}
	return all
}

func call(connection *grpc.ClientConn, next command) error {
	ctx := metadata.NewOutgoingContext(context.Background(), metadata.New(next.Metadata))
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: strings.HasSuffix(next.Path, "/Watch")}
	stream, err := connection.NewStream(ctx, kind, next.Path, grpc.ForceCodec(bytesCodec{}))
	if err != nil {
		return err
	}
	// If the request isn't sent, RecvMsg gives the reason.
	_ = stream.SendMsg(next.Request)
	for {
		var message []byte
		if err := stream.RecvMsg(&message); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			log.Print(err)
			return err
		}
		output.Printf("%d message %x", next.ID, message)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
