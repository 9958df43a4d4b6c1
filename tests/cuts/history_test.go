// Writers that put unique values, and the comparison of their answers with the store's history.

package cuts

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// writeInterval is each writer's. It doesn't wait for answers, so many writes are under way during a cut.
	writeInterval = 40 * time.Millisecond
	writtenPrefix = "/written/"
	lastKey       = writtenPrefix + "end"
	// wrongsShown limits the report of a failure.
	wrongsShown = 20
)

type write struct {
	value string
	// revision is 0 unless the write was acknowledged.
	revision int64
}

type writers struct {
	cancel  context.CancelFunc
	running sync.WaitGroup

	mutex  sync.Mutex
	writes []write
	// lastSuccess has, for each node, when its latest acknowledged write began.
	lastSuccess map[*node]time.Time
}

// A history has the revisions at which each value was written.
type history map[string][]int64

func startWriters(ctx context.Context, nodes []*node) (*writers, error) {
	beginning, cancel := context.WithCancel(ctx)
	w := &writers{cancel: cancel, lastSuccess: map[*node]time.Time{}}
	for _, n := range nodes {
		w.lastSuccess[n] = time.Time{}
	}
	for _, n := range nodes {
		etcd, err := connect(ctx, n.clientAddress())
		if err != nil {
			return nil, err
		}
		w.running.Go(func() {
			for number := 0; pause(beginning, writeInterval); number++ {
				w.running.Go(func() { w.put(ctx, etcd, n, fmt.Sprintf("%s-%d", n.name, number)) })
			}
		})
	}
	return w, nil
}

// put sends the value once. The client repeats a put only if it had no connection to send it on.
func (w *writers) put(ctx context.Context, etcd *clientv3.Client, n *node, value string) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	began := time.Now()
	response, err := etcd.Put(ctx, writtenPrefix+n.name, value)
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if err != nil {
		w.writes = append(w.writes, write{value: value})
		return
	}
	w.writes = append(w.writes, write{value, response.Header.Revision})
	if began.After(w.lastSuccess[n]) {
		w.lastSuccess[n] = began
	}
}

func (w *writers) checkAllWorkAfter(moment time.Time) error {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for n, last := range w.lastSuccess {
		if last.Before(moment) {
			return fmt.Errorf("puts at %s don't work again", n.name)
		}
	}
	return nil
}

// stop waits for the answers to all writes.
func (w *writers) stop() {
	w.cancel()
	w.running.Wait()
}

// readHistory writes a last key, and watches from the first revision up to it.
func readHistory(ctx context.Context, member *node) (history, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	etcd, err := connect(ctx, member.clientAddress())
	if err != nil {
		return nil, err
	}
	if err := await(patience, func() error { _, err := etcd.Put(ctx, lastKey, ""); return err }); err != nil {
		return nil, err
	}
	found := history{}
	for response := range etcd.Watch(ctx, writtenPrefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := response.Err(); err != nil {
			return nil, fmt.Errorf("reading the history: %w", err)
		}
		for _, event := range response.Events {
			if string(event.Kv.Key) == lastKey {
				return found, nil
			}
			found[string(event.Kv.Value)] = append(found[string(event.Kv.Value)], event.Kv.ModRevision)
		}
	}
	return nil, errors.New("the history doesn't reach the last write")
}

// compare checks that no write happened twice, and that each acknowledged one has the revision of its answer.
func (w *writers) compare(found history) error {
	var wrongs []error
	for _, each := range w.writes {
		revisions := found[each.value]
		if len(revisions) > 1 || each.revision != 0 && (len(revisions) == 0 || revisions[0] != each.revision) {
			wrongs = append(wrongs, fmt.Errorf("%s has the revisions %v, and its answer had %d", each.value, revisions, each.revision))
		}
	}
	if len(wrongs) > 0 {
		return fmt.Errorf("%d writes are wrong:\n%w", len(wrongs), errors.Join(wrongs[:min(len(wrongs), wrongsShown)]...))
	}
	return nil
}

func (w *writers) summary(found history) string {
	var failed, applied int
	for _, each := range w.writes {
		if each.revision == 0 {
			failed++
			applied += min(1, len(found[each.value]))
		}
	}
	return fmt.Sprintf("%d of %d writes failed, and %d of those were applied", failed, len(w.writes), applied)
}
