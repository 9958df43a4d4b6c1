// The cells of a row: one client at each node, by each way.

package guards

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	callTimeout = 10 * time.Second
	// ownOrigin stands for the origin of the node's own pages.
	ownOrigin = "own"
)

// A client says who calls, where, and what. The zero value has no rights, and reads, puts and watches at the first
// port of every node.
type client struct {
	certificate string
	// logsIn gets a fresh token of root for each call.
	logsIn        bool
	token, origin string
	port          port
	kinds         []kind
	calls         []call
}

func (who client) at(p port) client            { who.port = p; return who }
func (who client) of(kinds ...kind) client     { who.kinds = kinds; return who }
func (who client) making(calls ...call) client { who.calls = calls; return who }
func (who client) onPage(origin string) client { who.origin = origin; return who }
func (who client) isAtPeerPort() bool          { return who.port == peer || who.port == localPeer }

type cell struct {
	*node
	cluster *cluster
	way     string
}

func (at cell) String() string { return string(at.kind) + "/" + strings.TrimPrefix(at.way, "/") }

// nodesOf returns the nodes that have the client's port.
func (c *cluster) nodesOf(who client) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool {
		isChosen := who.kinds == nil || slices.Contains(who.kinds, n.kind)
		return n.kind == mirrored || !isChosen || n.url(who, n.http)+n.url(who, n.grpc) == ""
	})
}

func (n *node) url(who client, urls map[port]string) string {
	if who.port == "" && len(n.ports) > 0 {
		return urls[n.ports[0]]
	}
	return urls[who.port]
}

func (c *cluster) cellsOf(who client) []cell {
	names := slices.Sorted(maps.Keys(ways))
	if who.isAtPeerPort() {
		names = slices.Sorted(maps.Keys(peerWays))
	} else if who.origin != "" {
		names = slices.DeleteFunc(names, func(name string) bool { return name == "gRPC" })
	}
	return c.cellsBy(who, names...)
}

func (c *cluster) cellsBy(who client, ways ...string) (cells []cell) {
	for _, n := range c.nodesOf(who) {
		for _, way := range ways {
			cells = append(cells, cell{n, c, way})
		}
	}
	return cells
}

var portNumbers = regexp.MustCompile(`:\d{5}\b`)

// inAll checks the cells at the same time. Its error has one line for the cells that fail alike.
func inAll(cells []cell, check func(cell) error) error {
	if len(cells) == 0 {
		return errors.New("the row has no cells")
	}
	failures := make([]error, len(cells))
	var group sync.WaitGroup
	for index, at := range cells {
		group.Go(func() { failures[index] = check(at) })
	}
	group.Wait()
	byText := map[string][]cell{}
	for index, err := range failures {
		if err != nil {
			text := portNumbers.ReplaceAllString(err.Error(), "")
			byText[text] = append(byText[text], cells[index])
		}
	}
	var lines []error
	for _, text := range slices.Sorted(maps.Keys(byText)) {
		lines = append(lines, fmt.Errorf("%v: %s", byText[text], text))
	}
	return errors.Join(lines...)
}

func (at cell) request(who client, urls map[port]string) (r request, err error) {
	r = request{url: at.url(who, urls), tls: showing(who.certificate), token: who.token, origin: who.origin}
	if who.origin == ownOrigin {
		r.origin = r.httpURL()
	}
	if who.logsIn {
		r.token, err = at.cluster.login()
	}
	return r, err
}

// open makes a call, and waits for its first response.
func (at cell) open(ctx context.Context, who client, what call, key string) (receive func() error, err error) {
	way, urls := ways[at.way], at.http
	if who.isAtPeerPort() {
		way, urls = peerWays[at.way], at.grpc
	} else if at.way == "gRPC" {
		urls = at.grpc
	}
	r, err := at.request(who, urls)
	if err != nil {
		return nil, err
	}
	r.call, r.key = what, key
	if who.isAtPeerPort() {
		if r.to, err = at.status(); err != nil {
			return nil, err
		}
	}
	if receive, err = way(ctx, r); err != nil {
		return nil, err
	}
	return receive, receive()
}

func (at cell) try(who client, what call, key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	_, err := at.open(ctx, who, what, key)
	return err
}

// eachCall waits until check passes for the outcome of each of the client's calls.
func (at cell) eachCall(who client, key string, check func(error) error) error {
	calls := who.calls
	if who.isAtPeerPort() {
		calls = []call{{}}
	} else if calls == nil {
		calls = []call{read, put(1), watch}
	}
	for _, what := range calls {
		if err := await(func() error { return check(at.try(who, what, key)) }); err != nil {
			return fmt.Errorf("%s: %w", cmp.Or(what.method, "the call"), err)
		}
	}
	return nil
}

// get returns a page, or an error with the status.
func (at cell) get(who client, path string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	r, err := at.request(who, at.http)
	if err != nil {
		return "", err
	}
	response, err := r.send(ctx, http.MethodGet, path, nil)
	if err != nil {
		return "", err
	}
	if response.StatusCode != http.StatusOK {
		return "", refusalIn(response)
	}
	var page strings.Builder
	_, err = io.Copy(&page, response.Body)
	return page.String(), err
}

type status struct {
	ID        string
	ClusterID string `json:"cluster_id"`
	Revision  int64
}

func (at cell) status() (status, error) {
	var parsed struct{ Node status }
	page, err := at.get(root, "/status")
	if err == nil {
		err = json.Unmarshal([]byte(page), &parsed)
	}
	return parsed.Node, err
}
