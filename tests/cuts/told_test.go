// The one list of the cases in which a client is only told. In all others it must be served.

package cuts

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

const (
	manualPage    = "../../docs/operating/cut-links.md"
	manualHeading = "## When a client is only told\n"
)

// A plight is what the cuts do to a client's node, in the manual's words.
type plight string

const (
	unharmed      plight = ""
	withoutRoute  plight = "a fanout or relay that gets events, but has no route to the leader"
	cutOff        plight = "a fanout, relay or gateway that is cut off from all nodes above it"
	withoutLeader plight = "a member that can't reach the leader"
)

type toldCase struct {
	plight     plight
	setups     []setup
	activities []activity
}

var onlyTold = []toldCase{
	{withoutRoute, setups, []activity{puts, leases}},
	{cutOff, []setup{oneNode}, activities},
	{cutOff, []setup{twoNodes}, []activity{puts}},
	{withoutLeader, []setup{oneNode, balanced}, activities},
	{withoutLeader, []setup{twoNodes}, []activity{puts, reads, leases}},
}

// isListed tells whether the list has this client's case. A client with two nodes sends calls to both.
func (c *client) isListed(what activity, plightOf func(role) plight) bool {
	return slices.ContainsFunc(onlyTold, func(each toldCase) bool {
		applies := each.plight == plightOf(c.at) || c.setup == twoNodes && each.plight == plightOf(secondNodes[c.at])
		return applies && slices.Contains(each.setups, c.setup) && slices.Contains(each.activities, what)
	})
}

// plightOf follows from the cuts and from the member that leads now, and not from what the node says.
func (r row) plightOf(node, leading role) plight {
	above := replicas
	switch {
	case node.isMember() && r.joins(node, leading):
		return unharmed
	case node.isMember():
		return withoutLeader
	case slices.Contains(relays, node):
		above = members
	case slices.Contains(fanouts, node):
		above = slices.Concat(members, relays)
	}
	result := cutOff
	for _, other := range above {
		if !r.joins(node, other) {
			continue
		}
		itsPlight := r.plightOf(other, leading)
		// A follower passes on the calls of gateways, which use its client port, but not those of fanouts.
		passesCallsOn := other == leading || !other.isMember() || node == gateway
		if itsPlight == unharmed && passesCallsOn {
			return unharmed
		}
		if itsPlight == unharmed || itsPlight == withoutRoute {
			result = withoutRoute
		}
	}
	return result
}

func TestManualListsTheSameCases(t *testing.T) {
	page, err := os.ReadFile(manualPage)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), manualHeading)
	section, _, _ = strings.Cut(section, "\n#")
	var found string
	for line := range strings.Lines(section + "\n") {
		if strings.HasPrefix(line, "|") {
			found += line
		}
	}
	wanted := "| the client's node is | the client has | these get errors |\n|---|---|---|\n"
	for _, each := range onlyTold {
		wanted += fmt.Sprintf("| %s | %s | %s |\n", each.plight, inWords(each.setups, "or"), inWords(each.activities, "and"))
	}
	if found != wanted {
		t.Errorf("%s must have this table under %s\n%s\nbut it has:\n%s", manualPage, manualHeading, wanted, found)
	}
}

func inWords[Word ~string](words []Word, conjunction string) (text string) {
	for at, word := range words {
		switch {
		case at == 0:
		case at == len(words)-1:
			text += " " + conjunction + " "
		default:
			text += ", "
		}
		text += string(word)
	}
	return text
}
