// What a client has seen of one activity, and whether that counts as served or told.

package cuts

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// successSpan is how long an activity must have worked without a failure. One success may be luck for a client that
	// has two nodes.
	successSpan = time.Second
	// recent is how old the last success, or a watch's last error, may be.
	recent = 3 * time.Second
)

type activity string

const (
	puts    activity = "puts"
	reads   activity = "reads"
	watches activity = "watches"
	leases  activity = "leases"
)

var activities = []activity{puts, reads, watches, leases}

type outcome string

const (
	served  outcome = "served"
	told    outcome = "only told"
	neither outcome = "neither served nor told"
)

// An attempt is a call, a renewal, an event, or the end of a watch. An event begins when its put does.
type attempt struct {
	began, ended time.Time
	err          error
}

func (a *attempt) isPending() bool { return a.ended.IsZero() }

type record struct {
	activity activity
	mutex    sync.Mutex
	attempts []*attempt
}

// begin notes an attempt, and returns the function that ends it.
func (r *record) begin(began time.Time) (end func(error)) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	a := &attempt{began: began}
	r.attempts = append(r.attempts, a)
	return func(err error) {
		r.mutex.Lock()
		defer r.mutex.Unlock()
		a.ended, a.err = time.Now(), err
	}
}

// since returns the attempts that began after this moment.
func (r *record) since(moment time.Time) (attempts []attempt) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for _, a := range r.attempts {
		if a.began.After(moment) {
			attempts = append(attempts, *a)
		}
	}
	return attempts
}

func (r *record) hasSucceeded() bool {
	return slices.ContainsFunc(r.since(time.Time{}), func(a attempt) bool { return !a.isPending() && a.err == nil })
}

// judge says how the activity is doing now, from the attempts that began after this moment.
func (r *record) judge(moment time.Time) (outcome, string) {
	attempts := r.since(moment)
	var failures []attempt
	var successes int
	for _, a := range attempts {
		if a.err != nil {
			failures = append(failures, a)
		} else if !a.isPending() {
			successes++
		}
	}
	detail := fmt.Sprintf("%d attempts, %d successes, %d errors", len(attempts), successes, len(failures))
	if len(failures) > 0 {
		last := failures[len(failures)-1]
		detail += fmt.Sprintf(", the last after %.1f s: %v", last.ended.Sub(moment).Seconds(), last.err)
	}
	switch {
	case endsWithSuccesses(attempts):
		return served, detail
	case r.isTold(failures):
		return told, detail
	}
	return neither, detail
}

func endsWithSuccesses(attempts []attempt) bool {
	for len(attempts) > 0 && attempts[len(attempts)-1].isPending() {
		attempts = attempts[:len(attempts)-1]
	}
	first := len(attempts)
	for first > 0 && !attempts[first-1].isPending() && attempts[first-1].err == nil {
		first--
	}
	if first == len(attempts) {
		return false
	}
	last := attempts[len(attempts)-1].began
	return time.Since(last) < recent && last.Sub(attempts[first].began) >= successSpan
}

func (r *record) isTold(failures []attempt) bool {
	if r.activity == watches {
		// A watch that comes back must get the error again.
		return len(failures) >= 2 && time.Since(failures[len(failures)-1].ended) < recent
	}
	return slices.ContainsFunc(failures, func(a attempt) bool {
		// The client repeats reads and grants until its own deadline. A put shows that the node itself answers.
		isOwnDeadline := a.ended.Sub(a.began) >= callTimeout
		return time.Since(a.ended) < callTimeout+recent && !(r.activity == puts && isOwnDeadline)
	})
}
