// etcd's Go client, which puts, reads, watches and keeps a lease until its row ends.

package cuts

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// callTimeout is longer than a node's own limit, which is 5 s and two election timeouts.
	callTimeout = 6*time.Second + 2*electionTimeout
	// callInterval is a mean. With a fixed one, a client with two nodes could send all its puts to the same one.
	callInterval = 400 * time.Millisecond
	// leaseSeconds is short, so that the client renews once a second.
	leaseSeconds = 2
	// watchedPrefix gets the puts of the clients that have only a member.
	watchedPrefix = "/watched/"
)

// A setup is how a client reaches its node.
type setup string

const (
	oneNode  setup = "one node"
	twoNodes setup = "two nodes"
	balanced setup = "a balancer"
)

var (
	setups = []setup{oneNode, twoNodes, balanced}
	// epoch is the origin of the times in values. Unlike the wall clock, these never jump.
	epoch       = time.Now()
	clientsMade atomic.Int32
)

type client struct {
	etcd  *clientv3.Client
	setup setup
	// at is the node at which the client starts.
	at       role
	balancer *balancer
	key      string
	records  map[activity]*record
	// wrongEvent is set if the watch has skipped or repeated an event.
	wrongEvent atomic.Pointer[error]
}

func (c *client) String() string { return fmt.Sprintf("the client with %s at %s", c.setup, c.at) }

// connect returns a client that is closed when the context ends.
func connect(ctx context.Context, address string) (*clientv3.Client, error) {
	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	if err == nil {
		context.AfterFunc(ctx, func() { etcd.Close() })
	}
	return etcd, err
}

// startClient starts all activities at the first node. A client with two nodes learns of its second one later, so that
// its watch and its renewals are at the first.
func startClient(ctx context.Context, setup setup, at role, first, second *node) (c *client, err error) {
	c = &client{setup: setup, at: at, key: fmt.Sprint("/other/", clientsMade.Add(1)), records: map[activity]*record{}}
	if setup == oneNode && at.isMember() {
		c.key = watchedPrefix + first.name
	}
	address := first.clientAddress()
	if setup == balanced {
		if c.balancer, err = startBalancer(ctx, first, second); err != nil {
			return nil, err
		}
		address = c.balancer.address
	}
	if c.etcd, err = connect(ctx, address); err != nil {
		return nil, err
	}
	for _, each := range activities {
		c.records[each] = &record{activity: each}
	}
	go c.keepCalling(ctx, puts, func(ctx context.Context) error {
		_, err := c.etcd.Put(ctx, c.key, strconv.FormatInt(int64(time.Since(epoch)), 10))
		return err
	})
	go c.keepCalling(ctx, reads, func(ctx context.Context) error {
		_, err := c.etcd.Get(ctx, c.key)
		return err
	})
	go c.keepWatching(ctx)
	go c.keepLease(ctx)
	return c, nil
}

// keepCalling begins calls at a steady rate, even while earlier ones wait.
func (c *client) keepCalling(ctx context.Context, what activity, call func(context.Context) error) {
	for goesOn := true; goesOn; goesOn = pause(ctx, callInterval/2+rand.N(callInterval)) {
		end := c.records[what].begin(time.Now())
		go func() {
			ctx, cancel := context.WithTimeout(ctx, callTimeout)
			defer cancel()
			end(call(ctx))
		}()
	}
}

// keepWatching requires a leader, as kube-apiserver does. After an error it watches again from where it was.
func (c *client) keepWatching(ctx context.Context) {
	var next int64
	versions := map[string]int64{}
	for goesOn := true; goesOn; goesOn = pause(ctx, callInterval) {
		err := errors.New("the watch ended without an error")
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		for response := range c.etcd.Watch(ctx, watchedPrefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
			if response.Err() != nil {
				err = response.Err()
			}
			for _, event := range response.Events {
				next = event.Kv.ModRevision + 1
				c.noteEvent(event.Kv, versions)
			}
		}
		cancel()
		c.records[watches].begin(time.Now())(err)
	}
}

func (c *client) noteEvent(kv *mvccpb.KeyValue, versions map[string]int64) {
	if last, ok := versions[string(kv.Key)]; ok && kv.Version != last+1 {
		err := fmt.Errorf("%v got version %d of %s after version %d", c, kv.Version, kv.Key, last)
		c.wrongEvent.Store(&err)
	}
	versions[string(kv.Key)] = kv.Version
	written, _ := strconv.ParseInt(string(kv.Value), 10, 64)
	c.records[watches].begin(epoch.Add(time.Duration(written)))(nil)
}

// keepLease holds a lease, and asks for a new one whenever it is lost.
func (c *client) keepLease(ctx context.Context) {
	for goesOn := true; goesOn; goesOn = pause(ctx, callInterval) {
		began := time.Now()
		renewals, err := c.grant(ctx)
		if err == nil {
			// The client sends a renewal only after the answer to the previous one.
			for range renewals {
				c.records[leases].begin(began)(nil)
				began = time.Now()
			}
			began, err = time.Now(), errors.New("the lease is lost")
		}
		c.records[leases].begin(began)(err)
	}
}

func (c *client) grant(ctx context.Context) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	limited, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	lease, err := c.etcd.Grant(limited, leaseSeconds)
	if err != nil {
		return nil, err
	}
	return c.etcd.KeepAlive(ctx, lease.ID)
}

// pause waits, and tells whether the context is still alive.
func pause(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
