// The rows of the table: which links are cut, and how.

package cuts

import (
	"fmt"
	"math/rand/v2"
	"slices"
)

// A link joins two nodes. The lower one depends on the upper one, if on either.
type link struct{ lower, upper role }

func (l link) String() string         { return fmt.Sprintf("%s-%s", l.lower, l.upper) }
func (l link) isBetweenMembers() bool { return l.lower.isMember() && l.upper.isMember() }

type cut struct {
	link
	manner manner
	// isDownward makes a cut in one way drop the packets to the lower node, instead of those from it.
	isDownward bool
}

type row struct {
	name string
	cuts []cut
	// isLasting keeps the cuts for longer than a fanout avoids a source, and lets the topology return by itself.
	isLasting bool
}

// A group is a set of links that are cut together.
type group struct {
	name  string
	links []link
}

var (
	fanoutFromAll    = group{"fanout1-all", from(fanout1, slices.Concat(members, relays)...)}
	gatewayFromAll   = group{"gateway-all", from(gateway, replicas...)}
	fanoutFromRoutes = group{"fanout2-routes", from(fanout2, leader, relay1, relay2)}
)

// groups leave a node without a source or without a route, which hardly any single link does.
var groups = []group{
	fanoutFromAll,
	gatewayFromAll,
	fanoutFromRoutes,
	{"relay1-all", from(relay1, members...)},
	{"follower1-all", from(follower1, leader, follower2)},
	{"leader-all", from(leader, follower1, follower2)},
	{"relays-leader", []link{{relay1, leader}, {relay2, leader}}},
}

func from(lower role, uppers ...role) (links []link) {
	for _, upper := range uppers {
		links = append(links, link{lower, upper})
	}
	return links
}

// allLinks has every two nodes, also those that only talk while another link is down.
func allLinks() (links []link) {
	for at, lower := range cuttable {
		links = append(links, from(lower, cuttable[:at]...)...)
	}
	return links
}

func (g group) row(how manner) row {
	r := row{name: fmt.Sprintf("%s,%s", g.name, how)}
	for _, each := range g.links {
		r.cuts = append(r.cuts, cut{link: each, manner: how})
	}
	return r
}

func alone(l link) group { return group{l.String(), []link{l}} }

// commonRows cuts each group and each link, silently and by refusing. The slow rows come first.
func commonRows() (rows []row) {
	all := slices.Clone(groups)
	for _, each := range allLinks() {
		all = append(all, alone(each))
	}
	for _, each := range all {
		rows = append(rows, each.row(silent), each.row(refusing))
	}
	return rows
}

func lastingRows() []row {
	rows := []row{
		alone(link{relay1, leader}).row(silent),
		alone(link{fanout2, leader}).row(refusing),
		alone(link{fanout1, relay1}).row(silent),
		alone(link{follower1, leader}).row(silent),
		fanoutFromAll.row(silent),
		gatewayFromAll.row(refusing),
		fanoutFromRoutes.row(silent),
	}
	for at := range rows {
		rows[at].name, rows[at].isLasting = rows[at].name+",lasting", true
	}
	return rows
}

func linksBelowMembers() []link { return slices.DeleteFunc(allLinks(), link.isBetweenMembers) }

func oneWayRows() (rows []row) {
	for _, each := range linksBelowMembers() {
		rows = append(rows,
			row{name: each.String() + ",upward", cuts: []cut{{each, oneWay, false}}},
			row{name: each.String() + ",downward", cuts: []cut{{each, oneWay, true}}})
	}
	return rows
}

// pairRows draws this many of the 300 pairs of links, and a manner for each link.
func pairRows(seed uint64, count int) (rows []row) {
	random := rand.New(rand.NewPCG(seed, 0))
	draw := func(l link) cut { return cut{link: l, manner: []manner{silent, refusing}[random.IntN(2)]} }
	links := linksBelowMembers()
	for at, second := range links {
		for _, first := range links[:at] {
			one, other := draw(first), draw(second)
			name := fmt.Sprintf("pair,%s,%s,%s,%s", first, one.manner, second, other.manner)
			rows = append(rows, row{name: name, cuts: []cut{one, other}})
		}
	}
	random.Shuffle(len(rows), func(a, b int) { rows[a], rows[b] = rows[b], rows[a] })
	return rows[:min(count, len(rows))]
}

// subjects are the nodes that get a client of each setup: the lower end of each cut, and a fanout below it.
func (r row) subjects() (roles []role) {
	for _, each := range r.cuts {
		roles = append(roles, each.lower)
		if each.lower == usualSources[fanout1] {
			roles = append(roles, fanout1)
		}
	}
	slices.Sort(roles)
	return slices.Compact(roles)
}

// secondNodes has the other node of a client with two nodes, or of a balancer.
var secondNodes = map[role]role{
	leader: follower2, follower1: follower2, follower2: leader,
	relay1: relay2, relay2: relay1, fanout1: fanout2, fanout2: fanout1, gateway: spare,
}

func (r row) cutsMembers() bool {
	return slices.ContainsFunc(r.cuts, func(c cut) bool { return c.isBetweenMembers() })
}

// joins tells whether the two nodes can talk. TCP needs both ways.
func (r row) joins(one, other role) bool {
	return !slices.ContainsFunc(r.cuts, func(c cut) bool { return c.link == link{one, other} || c.link == link{other, one} })
}
