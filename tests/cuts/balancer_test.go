// A load balancer for TCP that acts like a Kubernetes Service.

package cuts

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"time"
)

const (
	// readinessProbe is the one that the manual and the chart use for fanouts.
	readinessProbe = "/readyz?exclude=linearizable_read"
	probeInterval  = 250 * time.Millisecond
)

// A balancer gives each new connection to the first ready node, and refuses it if there is none. It never ends a
// connection by itself.
type balancer struct {
	address  string
	backends []*backend
}

type backend struct {
	*node
	isDropped atomic.Bool
	// given counts the connections that the node has got.
	given atomic.Int32
}

// startBalancer takes all nodes to be ready until a probe fails. It runs until the context ends.
func startBalancer(ctx context.Context, nodes ...*node) (*balancer, error) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { listener.Close() })
	b := &balancer{address: listener.Addr().String()}
	for _, n := range nodes {
		each := &backend{node: n}
		b.backends = append(b.backends, each)
		go func() {
			for pause(ctx, probeInterval) {
				each.isDropped.Store(each.probe(readinessProbe) != nil)
			}
		}()
	}
	go func() {
		for {
			near, err := listener.AcceptTCP()
			if err != nil {
				return
			}
			go b.carry(near)
		}
	}()
	return b, nil
}

// hasOnlyUsedFirst tells whether all connections so far went to the first node.
func (b *balancer) hasOnlyUsedFirst() bool {
	return b.backends[0].given.Load() > 0 && b.backends[1].given.Load() == 0
}

// hasReplacedFirst tells whether the first node is dropped, and the second one is ready.
func (b *balancer) hasReplacedFirst() bool {
	return b.backends[0].isDropped.Load() && !b.backends[1].isDropped.Load()
}

func (b *balancer) carry(near *net.TCPConn) {
	defer near.Close()
	far := b.connect()
	if far == nil {
		// The client gets a reset.
		near.SetLinger(0)
		return
	}
	defer far.Close()
	go func() {
		io.Copy(far, near)
		far.Close()
	}()
	io.Copy(near, far)
}

func (b *balancer) connect() net.Conn {
	for _, each := range b.backends {
		if !each.isDropped.Load() {
			each.given.Add(1)
			far, _ := net.Dial("tcp", each.clientAddress())
			return far
		}
	}
	return nil
}
