// One run of one row: start the clients, cut, check, mend, and check again.

package cuts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"
)

const (
	// neighboursKnown is the age at which a node surely knows the others of its kind. No node shows that.
	neighboursKnown = 6 * time.Second
	// lastingCut is longer than a fanout avoids a source.
	lastingCut = 45 * time.Second
	// returnLimit allows for a source that has failed a few times, and is avoided for longer each time.
	returnLimit = 5 * time.Minute
)

var errDisturbed = errors.New("the row was disturbed")

type trial struct {
	t *testing.T
	*cluster
	row     row
	clients []*client
	// term is the leader's before the cut.
	term uint64
}

func (t *trial) run() error {
	ctx, cancel := context.WithCancel(t.t.Context())
	defer cancel()
	if err := t.prepare(ctx); err != nil {
		return fmt.Errorf("before the cut: %w", err)
	}
	err := t.cutAndCheck()
	if disturbance := t.checkNoElection(); disturbance != nil && !errors.As(err, &final{}) {
		return errors.Join(disturbance, err)
	}
	if err != nil {
		return fmt.Errorf("during the cut: %w", err)
	}
	if err := t.mendAndCheck(); err != nil {
		return fmt.Errorf("after the repair: %w", err)
	}
	return nil
}

// prepare leaves the usual topology, with each client served at its first node.
func (t *trial) prepare(ctx context.Context) (err error) {
	if err := t.restoreTopology(); err != nil {
		return err
	}
	if err := t.startClients(ctx); err != nil {
		return err
	}
	if slices.ContainsFunc(t.row.subjects(), func(each role) bool { return t.plightAtFirst(each) == cutOff }) {
		time.Sleep(time.Until(t.started.Add(neighboursKnown)))
	}
	if err := await(patience, t.checkAllHaveBegun); err != nil {
		return err
	}
	for _, c := range t.clients {
		if c.setup == twoNodes {
			c.etcd.SetEndpoints(t.byRole[c.at].clientAddress(), t.byRole[secondNodes[c.at]].clientAddress())
		}
		if c.setup == balanced && !c.balancer.hasOnlyUsedFirst() {
			return fmt.Errorf("%w: %v has left that node", errDisturbed, c)
		}
	}
	before := t.byRole[leader]
	_, t.term, err = t.leading()
	if err = errors.Join(err, t.checkTopology()); err != nil || t.byRole[leader] != before {
		return fmt.Errorf("%w: the leader or a source has changed: %v", errDisturbed, err)
	}
	return nil
}

// startClients gives every node a client of its own, which shows whether that node fails its clients.
func (t *trial) startClients(ctx context.Context) error {
	for _, at := range cuttable {
		for _, each := range setups {
			if each != oneNode && !slices.Contains(t.row.subjects(), at) {
				continue
			}
			c, err := startClient(ctx, each, at, t.byRole[at], t.byRole[secondNodes[at]])
			if err != nil {
				return err
			}
			t.clients = append(t.clients, c)
		}
	}
	return nil
}

func (t *trial) checkAllHaveBegun() error {
	for _, c := range t.clients {
		for _, each := range activities {
			if !c.records[each].hasSucceeded() {
				_, detail := c.records[each].judge(t.started)
				return fmt.Errorf("%s of %v have never worked (%s)", each, c, detail)
			}
		}
	}
	return nil
}

func (t *trial) ends(c cut) (from, to *machine) {
	if c.isDownward {
		return t.byRole[c.upper].machine, t.byRole[c.lower].machine
	}
	return t.byRole[c.lower].machine, t.byRole[c.upper].machine
}

func (t *trial) cutAndCheck() error {
	var rules []string
	for _, each := range t.row.cuts {
		from, to := t.ends(each)
		if err := from.dial(to, patience); err != nil {
			return fmt.Errorf("%v doesn't work to begin with: %w", each.link, err)
		}
		rules = append(rules, t.rules(from, to, each.manner))
	}
	if err := t.replace(rules...); err != nil {
		return err
	}
	cutAt := time.Now()
	for _, each := range t.row.cuts {
		from, to := t.ends(each)
		if err := confirmCut(from, to, each.manner); err != nil {
			return err
		}
	}
	if err := t.awaitPromises(cutAt); err != nil {
		return err
	}
	if t.row.isLasting {
		time.Sleep(time.Until(cutAt.Add(lastingCut)))
		if err := errors.Join(t.awaitPromises(time.Now()), t.checkNoLateError(cutAt.Add(promise))); err != nil {
			return fmt.Errorf("once it had lasted %v: %w", lastingCut, err)
		}
	}
	return t.checkNoNeedlessList(cutAt)
}

// checkNoElection notices an election that the cuts don't explain. The row has then cut other links than it says.
func (t *trial) checkNoElection() error {
	if !t.row.joins(leader, follower1) && !t.row.joins(leader, follower2) {
		return nil
	}
	if _, term, err := t.leading(); err != nil || term != t.term {
		return fmt.Errorf("%w by an election", errDisturbed)
	}
	return nil
}

func (t *trial) mendAndCheck() error {
	if err := t.mend(); err != nil {
		return err
	}
	mendedAt := time.Now()
	if err := await(patience, func() error { return t.checkClients(mendedAt, func(role) plight { return unharmed }) }); err != nil {
		return err
	}
	if err := await(patience, t.checkHealth); err != nil {
		return err
	}
	if t.row.isLasting {
		if err := await(returnLimit, t.checkTopology); err != nil {
			return err
		}
	}
	t.t.Logf("as before after %.1f s", time.Since(mendedAt).Seconds())
	return nil
}
