// What must hold while a link is cut.

package cuts

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// promise is the time in which each client must be served or told.
const promise = 30 * time.Second

// awaitPromises waits until all clients are served or told at the same time, and `tailwater status` names the nodes.
func (t *trial) awaitPromises(since time.Time) error {
	var failing []role
	err := await(time.Until(since.Add(promise)), func() error {
		leading, _, err := t.leading()
		if err != nil {
			return err
		}
		plightOf := func(each role) plight { return t.row.plightOf(each, t.roleOf(leading)) }
		failing = slices.DeleteFunc(slices.Clone(cuttable), func(each role) bool { return plightOf(each) == unharmed })
		return t.checkClients(since, plightOf)
	})
	if err != nil {
		return err
	}
	t.t.Logf("served or told after %.1f s; nodes that fail their clients: %v", time.Since(since).Seconds(), failing)
	if len(failing) == 0 {
		return nil
	}
	return await(promise, func() error { return t.checkBlamed(failing) })
}

// checkClients demands that a client is served, unless the list has its case. A listed client with one node must be
// told: if it is served, the cut has missed its aim or the list is too long. The others may have moved.
func (t *trial) checkClients(since time.Time, plightOf func(role) plight) error {
	var wrongs []error
	for _, c := range t.clients {
		if err := c.wrongEvent.Load(); err != nil {
			return final{*err}
		}
		for _, each := range activities {
			allowed := []outcome{served}
			if c.isListed(each, plightOf) && !c.hasUnharmedReplacement(plightOf) {
				allowed = []outcome{told}
				if c.setup != oneNode {
					allowed = append(allowed, served)
				}
			}
			if got, detail := c.records[each].judge(since); !slices.Contains(allowed, got) {
				wrongs = append(wrongs,
					fmt.Errorf("%s of %v are %s, and should be %s (%s)", each, c, got, inWords(allowed, "or"), detail))
			}
		}
	}
	return errors.Join(wrongs...)
}

// hasUnharmedReplacement tells whether the client's balancer has dropped its node, and has one that can serve it.
func (c *client) hasUnharmedReplacement(plightOf func(role) plight) bool {
	return c.setup == balanced && c.balancer.hasReplacedFirst() && plightOf(secondNodes[c.at]) == unharmed
}

// plightAtFirst holds as long as the leader stays.
func (t *trial) plightAtFirst(node role) plight { return t.row.plightOf(node, leader) }

// checkNoLateError finds errors that are too rare to end each run of successes, as when a gateway still sends a few
// calls to a node without a route.
func (t *trial) checkNoLateError(since time.Time) error {
	for _, c := range t.clients {
		for _, each := range []activity{puts, reads} {
			for _, a := range c.records[each].since(since) {
				if a.err != nil && !c.isListed(each, t.plightAtFirst) {
					return fmt.Errorf("one of the %s of %v still failed: %w", each, c, a.err)
				}
			}
		}
	}
	return nil
}

// checkNoNeedlessList checks that a watch that could be served never got `no leader`, which makes Kubernetes list again.
// A client behind a balancer may get it, if it is slow to connect again.
func (t *trial) checkNoNeedlessList(cutAt time.Time) error {
	for _, c := range t.clients {
		if t.row.cutsMembers() || c.at.isMember() || c.setup == balanced || c.isListed(watches, t.plightAtFirst) {
			continue
		}
		for _, each := range c.records[watches].since(cutAt) {
			if errors.Is(each.err, rpctypes.ErrNoLeader) {
				return fmt.Errorf("the watch of %v got %q after %v", c, each.err, each.ended.Sub(cutAt))
			}
		}
	}
	return nil
}
