package deploy

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"

	"tailwater/tests/metrics/prometheus"
)

// memberTargets returns the targets of a cluster. Each letter of states is a member: up, down, or pending and so no target.
func memberTargets(namespace, states string) []prometheus.Target {
	// A member that was removed stays as a 0.
	exposed := "etcd_network_known_peers{Remote=\"removed\"} 0\n"
	for peer := range len(states) - 1 {
		exposed += fmt.Sprintf("etcd_network_known_peers{Remote=\"%d\"} 1\n", peer)
	}
	var targets []prometheus.Target
	for i, state := range states {
		read := func() ([]byte, error) { return []byte(exposed), nil }
		switch state {
		case 'p':
			continue
		case 'd':
			read = func() ([]byte, error) { return nil, errors.New("no answer") }
		}
		labels := map[string]string{"job": "tailwater-members", "namespace": namespace, "instance": fmt.Sprint(i)}
		targets = append(targets, prometheus.Target{Labels: labels, Read: read})
	}
	return targets
}

// firing returns the names of the alerts whose expressions have a result, once for each result.
func firing(t testing.TB, scraper *prometheus.Prometheus) string {
	t.Helper()
	var names []string
	for _, rule := range rules(t, read(t, root+"/deploy/prometheus/tailwater.yaml")) {
		count, err := scraper.Count(rule.Expr)
		check(t, err)
		for range count {
			names = append(names, strings.TrimPrefix(rule.Alert, "Tailwater"))
		}
	}
	return strings.Join(names, " ")
}

// A pod without an address has no series `up`. Healthy clusters in other namespaces must neither hide that nor raise alerts.
func TestAlertsCountMembersWithoutAPod(t *testing.T) {
	for states, wanted := range map[string]string{
		"u":     "",
		"uu":    "",
		"uuu":   "",
		"d":     "MemberDown NoMembers",
		"uud":   "MemberDown FewMembers",
		"uup":   "MemberMissing FewMembers",
		"ppp":   "NoMembers",
		"uuuup": "MemberMissing",
		"uuupp": "MemberMissing FewMembers",
		"uuudp": "MemberDown MemberMissing FewMembers",
	} {
		scraper := prometheus.New()
		others := append(memberTargets("one", "u"), memberTargets("five", "uuuuu")...)
		check(t, scraper.Scrape(append(memberTargets(namespace, strings.Repeat("u", len(states))), others...)))
		// Series that have ended count for five more minutes.
		for range 11 {
			check(t, scraper.Scrape(append(memberTargets(namespace, states), others...)))
		}
		if got := firing(t, scraper); got != wanted {
			t.Errorf("%s: got %q, not %q", states, got, wanted)
		}
	}
	if got := firing(t, prometheus.New()); got != "NoMembers" {
		t.Errorf("without any target ever: got %q", got)
	}
}

// Each alert links to a heading of the runbook, and the runbook's table leads from each alert to the same heading.
func TestAlertsAndRunbookLinkToEachOther(t *testing.T) {
	runbook := read(t, root+"/docs/operating/runbook.md")
	headings := map[string]bool{}
	for _, heading := range regexp.MustCompile(`(?m)^#+ (.+)$`).FindAllStringSubmatch(runbook, -1) {
		headings[strings.NewReplacer(" ", "-", "'", "", ",", "").Replace(strings.ToLower(heading[1]))] = true
	}
	listed := map[string]string{}
	for _, row := range regexp.MustCompile(`(?m)^\| \[.+\]\(#(.+)\) \|(.*)\|$`).FindAllStringSubmatch(runbook, -1) {
		for _, name := range regexp.MustCompile(`Tailwater\w+`).FindAllString(row[2], -1) {
			listed[name] = row[1]
		}
	}
	all := read(t, root+"/deploy/prometheus/tailwater.yaml") + read(t, root+"/deploy/helm/tailwater/files/rules/cells.yaml")
	for _, rule := range rules(t, all) {
		anchor, isLink := strings.CutPrefix(rule.Annotations["runbook_url"], "docs/operating/runbook.md#")
		if !isLink || !headings[anchor] || listed[rule.Alert] != anchor {
			t.Errorf("%s links to %q, and the runbook lists it under %q", rule.Alert, anchor, listed[rule.Alert])
		}
		delete(listed, rule.Alert)
	}
	if len(listed) > 0 {
		t.Errorf("the runbook lists alerts that don't exist: %v", listed)
	}
}

func TestChartLinksAlertsToThePublishedRunbook(t *testing.T) {
	const url = "https://wiki.example.com/runbook?title=\"a\""
	values := valuesOf(t, "relays-and-scopes", "monitoring: {prometheusRule: {runbookUrl: '"+url+"'}}")
	alert := of[*monitoring.PrometheusRule](installed(t, values))[0].Spec.Groups[0].Rules[0]
	if link := alert.Annotations["runbook_url"]; link != url+"#no-leader" {
		t.Errorf("%s links to %q", alert.Alert, link)
	}
}
