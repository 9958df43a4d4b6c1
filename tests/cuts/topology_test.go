// What the nodes say about themselves: who leads, who follows whom, and what is wrong.

package cuts

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"
)

// usualSources is the topology at the start of each row. One fanout prefers relays, and the other one members.
var usualSources = map[role]role{relay1: follower1, relay2: follower2, fanout1: relay1, fanout2: follower1}

var web = &http.Client{Timeout: 10 * time.Second}

// A report is the answer to GET /status.
type report struct {
	Node struct {
		ID       string
		Path     []string
		Problems []struct{ Kind string }
	}
	Leader string
	Term   uint64
}

func (n *node) get(path string) ([]byte, error) {
	response, err := web.Get(n.clientURL() + path)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", n.name, err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s answers %s with %s: %q", n.name, path, response.Status, body)
	}
	return body, err
}

func (n *node) probe(path string) error {
	_, err := n.get(path)
	return err
}

func (n *node) report() (r report, err error) {
	body, err := n.get("/status")
	if err == nil {
		err = json.Unmarshal(body, &r)
	}
	return r, err
}

// source returns the ID of the node that this one follows, or "".
func (r report) source() string {
	if len(r.Node.Path) < 2 {
		return ""
	}
	return r.Node.Path[len(r.Node.Path)-2]
}

// leading returns the member that leads in the highest term, and that term.
func (c *cluster) leading() (found *node, term uint64, err error) {
	for _, n := range c.members {
		r, err := n.report()
		if err != nil {
			return nil, 0, err
		}
		if r.Leader == r.Node.ID && r.Term > term {
			found, term = n, r.Term
		}
	}
	if found == nil {
		return nil, 0, errors.New("no member leads")
	}
	return found, term, nil
}

func (c *cluster) roleOf(n *node) role {
	return cuttable[slices.Index(c.all(cuttable), n)]
}

// checkTopology gives the members their roles, and compares each reader's source with the usual one.
func (c *cluster) checkTopology() error {
	first, _, err := c.leading()
	if err != nil {
		return err
	}
	others := slices.DeleteFunc(slices.Clone(c.members), func(n *node) bool { return n == first })
	c.byRole[leader], c.byRole[follower1], c.byRole[follower2] = first, others[0], others[1]
	for reader, source := range usualSources {
		below, errBelow := c.byRole[reader].report()
		above, errAbove := c.byRole[source].report()
		if err := errors.Join(errBelow, errAbove); err != nil {
			return err
		}
		if below.source() != above.Node.ID {
			return fmt.Errorf("%s doesn't follow %s, but has the path %v", reader, source, below.Node.Path)
		}
	}
	return nil
}

// restoreTopology restarts the nodes without state if one has moved. They would take up to a minute to return.
func (c *cluster) restoreTopology() error {
	return await(patience, func() error {
		if !c.started.IsZero() && c.checkTopology() == nil {
			return nil
		}
		if err := c.restartStateless(); err != nil {
			return final{err}
		}
		return await(2*time.Second, c.checkTopology)
	})
}

// checkHealth checks that all nodes are ready, and that `tailwater status` finds nothing wrong.
func (c *cluster) checkHealth() error {
	for _, n := range c.nodes {
		if err := n.probe("/readyz"); err != nil {
			return err
		}
	}
	status, err := c.status()
	if err != nil {
		return err
	}
	for _, n := range c.nodes {
		if status.blames(n) || !status.row(n, "ready|leader") {
			return fmt.Errorf("tailwater status doesn't show %s as healthy:\n%s", n.name, status)
		}
	}
	return nil
}

// checkBlamed checks that `tailwater status` names each of these nodes as having a problem.
func (c *cluster) checkBlamed(failing []role) error {
	status, err := c.status()
	if err != nil {
		return err
	}
	for _, n := range c.all(failing) {
		if !status.blames(n) {
			return fmt.Errorf("%s fails its clients, but tailwater status doesn't say so:\n%s", n.name, status)
		}
	}
	return nil
}

// A statusText is what `tailwater status` prints.
type statusText string

// status names all nodes as endpoints, because the command finds no gateways and no fanouts without a source.
func (c *cluster) status() (statusText, error) {
	var endpoints []string
	for _, n := range c.nodes {
		endpoints = append(endpoints, n.clientURL())
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	command := exec.CommandContext(ctx, program, "status", "--endpoints="+strings.Join(endpoints, ","))
	command.Env = []string{}
	output, err := command.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("tailwater status: %w: %s", err, output)
	}
	return statusText(output), nil
}

// blames tells whether the node is named in a problem above the table, or is not ready in the table.
func (s statusText) blames(n *node) bool {
	aboveTable, _, _ := strings.Cut(string(s), "\nNODE ")
	// The first paragraph names the leader.
	for _, problem := range strings.Split(aboveTable, "\n\n")[1:] {
		// That warning is about the choice of a source, and says nothing of failed calls.
		if strings.Contains(problem, n.name) && !strings.Contains(problem, "the leader feeds") {
			return true
		}
	}
	return s.row(n, "not ready")
}

// row tells whether the table shows the node in one of these states.
func (s statusText) row(n *node, states string) bool {
	return regexp.MustCompile(`(?m)^\W*` + n.name + ` +\S+ +\S+ +(` + states + `) `).MatchString(string(s))
}
