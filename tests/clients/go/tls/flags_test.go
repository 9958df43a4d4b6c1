package tls

import (
	"context"
	"encoding/hex"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	collectorpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

// collector receives spans, and adds the attributes of their resource to each.
type collector struct {
	collectorpb.UnimplementedTraceServiceServer
	spans chan *tracepb.Span
}

func (c *collector) Export(_ context.Context, request *collectorpb.ExportTraceServiceRequest) (*collectorpb.ExportTraceServiceResponse, error) {
	for _, resource := range request.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			for _, span := range scope.Spans {
				span.Attributes = append(span.Attributes, resource.Resource.Attributes...)
				c.spans <- span
			}
		}
	}
	return &collectorpb.ExportTraceServiceResponse{}, nil
}

// expect returns the next span, which must be that of a call to this KV method with this result.
func (c *collector) expect(t *testing.T, method string, code codes.Code) *tracepb.Span {
	t.Helper()
	select {
	case span := <-c.spans:
		values := map[string]*commonpb.AnyValue{}
		for _, attribute := range span.Attributes {
			values[attribute.Key] = attribute.Value
		}
		for key, want := range map[string]string{
			"service.name": "etcd", "service.instance.id": "one",
			"rpc.system": "grpc", "rpc.service": "etcdserverpb.KV", "rpc.method": method,
		} {
			if values[key].GetStringValue() != want {
				t.Fatalf("%s is not %s in %v", key, want, span)
			}
		}
		if span.Name != "etcdserverpb.KV/"+method || span.Kind != tracepb.Span_SPAN_KIND_SERVER ||
			values["rpc.grpc.status_code"].GetIntValue() != int64(code) || span.EndTimeUnixNano <= span.StartTimeUnixNano {
			t.Fatalf("expected %s with %v, got %v", method, code, span)
		}
		return span
	case <-time.After(patience):
		t.Fatalf("no span for %s", method)
		return nil
	}
}

// startTraced starts a collector, and a server that samples this many calls per million. A private one sends keys, over TLS.
func startTraced(t *testing.T, rate string, isPrivate bool) (*collector, *clientv3.Client) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	dir, address := t.TempDir(), listener.Addr().String()
	ours := newAuthority(t, dir, "ours")
	signed := ours.sign(t, "node", node())
	flags := []string{"--enable-distributed-tracing", "--distributed-tracing-instance-id=one", "--distributed-tracing-sampling-rate", rate}
	var options []grpc.ServerOption
	if isPrivate {
		secured, err := credentials.NewServerTLSFromFile(signed.cert, signed.key)
		check(t, err)
		options, address = append(options, grpc.Creds(secured)), "https://"+address
		flags = append(flags, "--distributed-tracing-keys", "--distributed-tracing-ca-file", ours.file)
	}
	spans, service := &collector{spans: make(chan *tracepb.Span, 100)}, grpc.NewServer(options...)
	collectorpb.RegisterTraceServiceServer(service, spans)
	go service.Serve(listener)
	t.Cleanup(service.Stop)
	served := start(t, dir, signed, append(flags, "--distributed-tracing-address", address)...)
	return spans, connect(t, served.endpoint, config(t, ours.file, nil))
}

const traceID, parentID = "0102030405060708090a0b0c0d0e0f10", "1112131415161718"

func traced(t *testing.T, flags string) context.Context {
	return metadata.AppendToOutgoingContext(within(t, patience), "traceparent", "00-"+traceID+"-"+parentID+"-"+flags)
}

func TestTraceOfAClientContinues(t *testing.T) {
	spans, client := startTraced(t, "0", false)
	_, err := client.Delete(within(t, patience), "not sampled")
	check(t, err)
	_, err = client.Put(traced(t, "01"), "k", "v")
	check(t, err)
	span := spans.expect(t, "Put", codes.OK)
	if hex.EncodeToString(span.TraceId) != traceID || hex.EncodeToString(span.ParentSpanId) != parentID {
		t.Fatalf("the span is not a child of the client's: %v", span)
	}
	if _, err = client.Get(traced(t, "01"), "k", clientv3.WithRev(99)); err == nil {
		t.Fatal("a future revision was read")
	}
	spans.expect(t, "Range", codes.OutOfRange)
}

func TestSpansHaveStagesButKeysOnlyOnRequest(t *testing.T) {
	for _, isPrivate := range []bool{false, true} {
		spans, client := startTraced(t, "0", isPrivate)
		_, err := client.Put(traced(t, "01"), "the-key", "the-value")
		check(t, err)
		_, err = client.Get(traced(t, "01"), "the-key", clientv3.WithLimit(7))
		check(t, err)
		for _, want := range [][]string{{"Put", "queued", "committed", "applied", "client.address"}, {"Range", "barrier", "walk", "limit"}} {
			span := spans.expect(t, want[0], codes.OK).String()
			for _, word := range want {
				if !strings.Contains(span, word) {
					t.Errorf("%s is missing in %s", word, span)
				}
			}
			if strings.Contains(span, "the-key") != isPrivate || strings.Contains(span, "the-value") {
				t.Errorf("with keys %v: %s", isPrivate, span)
			}
		}
	}
}

func TestSamplingRateAppliesToCallsWithoutATrace(t *testing.T) {
	spans, client := startTraced(t, "1000000", false)
	_, err := client.Delete(traced(t, "00"), "not sampled")
	check(t, err)
	_, err = client.Put(within(t, patience), "k", "v")
	check(t, err)
	if span := spans.expect(t, "Put", codes.OK); len(span.TraceId) != 16 || len(span.ParentSpanId) != 0 {
		t.Fatalf("the span does not start a trace: %v", span)
	}
}

func TestPortIsSharedOnlyWithSocketReusePort(t *testing.T) {
	sharing := net.ListenConfig{Control: func(_, _ string, socket syscall.RawConn) error {
		return socket.Control(func(fd uintptr) { check(t, unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1)) })
	}}
	for flag, isShared := range map[string]bool{"--socket-reuse-port": true, "--socket-reuse-port=false": false} {
		dir := t.TempDir()
		served := start(t, dir, newAuthority(t, dir, "ours").sign(t, "node", node()), flag)
		second, err := sharing.Listen(t.Context(), "tcp", strings.TrimPrefix(served.endpoint, "https://"))
		if (err == nil) != isShared {
			t.Fatalf("a second listener with %s: %v", flag, err)
		}
		if err == nil {
			second.Close()
		}
	}
}
