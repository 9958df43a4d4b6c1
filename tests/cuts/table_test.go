// The table test: it shares the rows among a few clusters.

package cuts

import (
	"errors"
	"slices"
	"sync"
	"testing"
)

const (
	clustersByDefault = 4
	pairsByDefault    = 60
	// triesMax limits how often a row begins again because it was disturbed.
	triesMax = 4
)

func TestEachCut(t *testing.T) {
	needsClusters(t)
	rows := commonRows()
	if isLongForm {
		rows = slices.Concat(lastingRows(), rows, oneWayRows(), pairRows(drawSeed(t), option(t, "PAIRS", pairsByDefault)))
	}
	queue := make(chan row, len(rows))
	for _, each := range rows {
		queue <- each
	}
	close(queue)
	var workers sync.WaitGroup
	for range max(1, option(t, "CLUSTERS", clustersByDefault)) {
		workers.Go(func() { runRows(t, queue) })
	}
	workers.Wait()
}

// runRows uses one cluster for row after row. It replaces it after a failure, so that each row fails on its own account.
func runRows(t *testing.T, queue <-chan row) {
	var c *cluster
	for r := range queue {
		t.Run(r.name, func(t *testing.T) {
			var err error
			if c == nil {
				c, err = startCluster(nil)
			}
			if err == nil {
				err = runRow(t, c, r)
			}
			if err != nil {
				t.Errorf("%v\n%s", err, c.endsOfLogs())
				c.stop(t)
				c = nil
			}
		})
	}
	if c != nil {
		c.stop(t)
	}
}

// runRow repeats a row only if it didn't test what it should have, as after an election on a busy machine.
func runRow(t *testing.T, c *cluster, r row) error {
	for tries := 1; ; tries++ {
		err := (&trial{t: t, cluster: c, row: r}).run()
		if !errors.Is(err, errDisturbed) || tries == triesMax {
			return err
		}
		t.Logf("beginning again: %v", err)
		if err := c.mend(); err != nil {
			return err
		}
		if err := await(patience, c.checkHealth); err != nil {
			return err
		}
	}
}
