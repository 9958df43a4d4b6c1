// Writes while the routes to the leader come and go: no write may be lost or applied twice.

package cuts

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tailwater/tests/testkit"
)

const (
	cutsByDefault = 200
	// A fanout needs about 2 s and three election timeouts to give up a route. Some cuts end sooner, and most later.
	cutMin, cutMax = 500 * time.Millisecond, 8 * time.Second
	gapMin, gapMax = 500 * time.Millisecond, 4 * time.Second
	// About every second cut makes a fanout move.
	cutsPerMoveMax = 10
)

// Two clusters share the cuts of each test.
func TestWritesHappenOnce(t *testing.T) {
	needsRandomCuts(t)
	cutAtRandom(t, nil, nil)
}

func TestWritesHappenOnceBesideTheLastRelease(t *testing.T) {
	needsRandomCuts(t)
	releases, err := os.ReadFile("../upgrade/releases.txt")
	if err != nil {
		t.Fatal(err)
	}
	words := strings.Fields(string(releases))
	older := filepath.Join(os.Getenv("TARGET_DIR"), "reference", "release-"+words[len(words)-1][:7])
	if _, err := os.Stat(older); err != nil {
		testkit.LeftOut(t, "tests/upgrade/build.sh hasn't built %s", older)
	}
	cutAtRandom(t,
		map[string]string{"member1": older, "member2": older, "member3": older, "relay2": older},
		map[string]string{"member1": older, "relay1": older, "fanout2": older, "gateway": older})
}

func needsRandomCuts(t *testing.T) {
	if !isLongForm && os.Getenv("CUTS") == "" {
		testkit.LongFormOnly(t, "it takes minutes")
	}
	needsClusters(t)
	t.Parallel()
}

// cutAtRandom runs a cluster for each of these choices of programs, side by side.
func cutAtRandom(t *testing.T, choices ...map[string]string) {
	seed, cuts := drawSeed(t), option(t, "CUTS", cutsByDefault)
	var clusters sync.WaitGroup
	var moves atomic.Int32
	for at, programs := range choices {
		share := (cuts + at) / len(choices)
		clusters.Go(func() {
			c, err := startCluster(programs)
			defer c.stop(t)
			if err == nil {
				err = writeDuringCuts(t, c, rand.New(rand.NewPCG(seed, uint64(at))), share, &moves)
			}
			if err != nil {
				t.Errorf("%v\n%s", err, c.endsOfLogs())
			}
		})
	}
	clusters.Wait()
	t.Logf("fanouts moved %d times in %d cuts", moves.Load(), cuts)
	if int(moves.Load()) <= cuts/cutsPerMoveMax {
		t.Error("that is too few to test writes during a move")
	}
}

func writeDuringCuts(t *testing.T, c *cluster, random *rand.Rand, cuts int, moves *atomic.Int32) error {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	writing, err := startWriters(ctx, c.all([]role{relay1, relay2, fanout1, fanout2, gateway}))
	if err != nil {
		return err
	}
	for _, n := range c.all(fanouts) {
		go countMoves(ctx, n, moves)
	}
	err = errors.Join(c.cutRoutes(random, cuts), c.mend())
	mendedAt := time.Now()
	if err == nil {
		// TCP may deliver an old write about as long after the repair as the cut has lasted.
		err = await(patience, func() error { return writing.checkAllWorkAfter(mendedAt.Add(cutMax)) })
	}
	writing.stop()
	if err != nil {
		return err
	}
	history, err := readHistory(ctx, c.members[0])
	if err != nil {
		return err
	}
	t.Log(writing.summary(history))
	return writing.compare(history)
}

// cutRoutes cuts and mends the link of each relay and fanout to the leader, independently of the others.
func (c *cluster) cutRoutes(random *rand.Rand, cuts int) error {
	between := func(least, most time.Duration) time.Time {
		return time.Now().Add(least + time.Duration(random.Int64N(int64(most-least))))
	}
	rules, changes := make([]string, len(readers)), make([]time.Time, len(readers))
	for at := range changes {
		changes[at] = between(gapMin, gapMax)
	}
	for open := 0; cuts > 0 || open > 0; {
		next := 0
		for at := range changes {
			if changes[at].Before(changes[next]) {
				next = at
			}
		}
		time.Sleep(time.Until(changes[next]))
		switch {
		case rules[next] != "":
			rules[next], changes[next] = "", between(gapMin, gapMax)
			open--
		case cuts == 0:
			changes[next] = between(gapMin, gapMax)
		default:
			var leading *node
			if err := await(patience, func() (err error) { leading, _, err = c.leading(); return err }); err != nil {
				return err
			}
			how := []manner{silent, refusing}[random.IntN(2)]
			rules[next], changes[next] = c.rules(c.byRole[readers[next]].machine, leading.machine, how), between(cutMin, cutMax)
			cuts, open = cuts-1, open+1
		}
		if err := c.replace(rules...); err != nil {
			return fmt.Errorf("with %d cuts to go: %w", cuts, err)
		}
	}
	return nil
}

// countMoves counts how often the fanout changes its source.
func countMoves(ctx context.Context, fanout *node, moves *atomic.Int32) {
	for last := ""; pause(ctx, probeInterval); {
		if r, err := fanout.report(); err == nil && r.source() != "" {
			if last != "" && r.source() != last {
				moves.Add(1)
			}
			last = r.source()
		}
	}
}
