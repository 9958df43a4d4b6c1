// The steps of which rows are made: checks in all cells, and what an operator does between them.

package guards

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const password = "secret"

type step func(*cluster) error

func serves(who client) step {
	return func(c *cluster) error {
		return inAll(c.cellsOf(who), func(at cell) error { return at.serves(who) })
	}
}

func (at cell) serves(who client) error {
	if err := at.eachCall(who, "/served", func(err error) error { return err }); err != nil {
		return fmt.Errorf("a client with rights is not served: %w", err)
	}
	return nil
}

// refuses checks that each cell serves the control, and then refuses the first call of the stranger. The error must
// match reason, and no refused write may have an effect.
func refuses(stranger client, reason string, control client) step {
	return func(c *cluster) error {
		key := "/refused/" + rand.Text()
		err := inAll(c.cellsOf(stranger), func(at cell) error {
			if err := at.serves(control); err != nil {
				return err
			}
			return at.eachCall(stranger, key, func(err error) error {
				if err == nil {
					return final{errors.New("it is served")}
				}
				return matches(err.Error(), reason)
			})
		})
		return errors.Join(err, c.asRoot(func(ctx context.Context, root *clientv3.Client) error {
			found, err := root.Get(ctx, key, clientv3.WithPrefix())
			if err == nil && found.Count > 0 {
				return final{errors.New("a write that should be refused has been applied")}
			}
			return err
		}))
	}
}

// soonRefuses is like refuses, for a rule that may still be on its way.
func soonRefuses(stranger client, reason string, control client) step {
	return func(c *cluster) error {
		err := inAll(c.cellsOf(stranger), func(at cell) error {
			return at.eachCall(stranger, "/served", func(err error) error {
				if err == nil {
					return errors.New("it is served")
				}
				return matches(err.Error(), reason)
			})
		})
		if err != nil {
			return err
		}
		return refuses(stranger, reason, control)(c)
	}
}

func matches(text, pattern string) error {
	if !regexp.MustCompile(pattern).MatchString(text) {
		return fmt.Errorf("want /%s/, got %.400q", pattern, text)
	}
	return nil
}

// disconnects checks that a change ends the open watches of one client. Those of the spared clients must go on.
func disconnects(who client, change step, spared ...client) step {
	return func(c *cluster) error {
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		key := "/watched/" + rand.Text()
		var watches sync.Map
		type watcher struct {
			cell
			client int
		}
		for index, each := range append([]client{who}, spared...) {
			if err := inAll(c.cellsOf(each), func(at cell) error {
				return await(func() error {
					receive, err := at.open(ctx, each, watch, key)
					watches.Store(watcher{at, index}, receive)
					return err
				})
			}); err != nil {
				return err
			}
		}
		next := func(at cell, index int) error {
			receive, _ := watches.Load(watcher{at, index})
			return receive.(func() error)()
		}
		if err := change(c); err != nil {
			return err
		}
		defer time.AfterFunc(patience, cancel).Stop()
		err := inAll(c.cellsOf(who), func(at cell) error {
			for next(at, 0) == nil {
			}
			if ctx.Err() != nil {
				return fmt.Errorf("the watch is still open after %v", patience)
			}
			return nil
		})
		if err != nil {
			return err
		}
		err = writes(key)(c)
		for index, each := range spared {
			if lost := inAll(c.cellsOf(each), func(at cell) error { return next(at, index+1) }); lost != nil {
				err = errors.Join(err, fmt.Errorf("a client with rights has lost its watch: %w", lost))
			}
		}
		return err
	}
}

// shows checks that each of these pages matches a pattern. If the status isn't 200, the text begins "HTTP STATUS".
func shows(who client, paths, pattern string) step {
	return func(c *cluster) error {
		return inAll(c.cellsBy(who, strings.Fields(paths)...), func(at cell) error {
			return await(func() error {
				page, err := at.get(who, at.way)
				if err != nil {
					return matches(err.Error(), pattern)
				}
				return matches("HTTP 200: "+page, pattern)
			})
		})
	}
}

// hides checks that a page is served, and lacks a text.
func hides(who client, path, text string) step {
	return func(c *cluster) error {
		return inAll(c.cellsBy(who, path), func(at cell) error {
			return await(func() error {
				page, err := at.get(who, path)
				if strings.Contains(page, text) {
					return final{fmt.Errorf("it shows %s", text)}
				}
				return err
			})
		})
	}
}

// runs checks that a command of the program succeeds as root at the first member, and prints a match of pattern.
func runs(words, pattern string) step {
	return func(c *cluster) error {
		first := c.node(member)
		words := append(strings.Fields(words), "--endpoints="+first.url(client{}, first.grpc))
		if first.ports[0] == secure {
			words = append(words, "--cacert=ca.crt", "--cert=root.crt", "--key=root.key")
		}
		if c.isAuthOn {
			words = append(words, "--user=root:"+password)
		}
		return await(func() error { return c.run(words, pattern) })
	}
}

func (c *cluster) run(words []string, pattern string) error {
	output, err := command(c.directory, words...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%v: %w: %s", words, err, output)
	}
	return matches(string(output), pattern)
}

// atMember runs a function with a client of the first member.
func (c *cluster) atMember(do func(context.Context, *clientv3.Client) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	first := c.node(member)
	root, err := connect(ctx, first.url(client{}, first.grpc), showing("root"))
	if err != nil {
		return err
	}
	return do(ctx, root)
}

func (c *cluster) login() (token string, err error) {
	err = c.atMember(func(ctx context.Context, root *clientv3.Client) error {
		response, err := root.Authenticate(ctx, "root", password)
		if err == nil {
			token = response.Token
		}
		return err
	})
	return token, err
}

// asRoot repeats a function until it succeeds at the first member.
func (c *cluster) asRoot(do func(context.Context, *clientv3.Client) error) error {
	return await(func() error {
		return c.atMember(func(ctx context.Context, root *clientv3.Client) error {
			if c.isAuthOn {
				token, err := c.login()
				if err != nil {
					return err
				}
				ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
			}
			return do(ctx, root)
		})
	})
}

func writes(key string) step {
	return func(c *cluster) error {
		return c.asRoot(func(ctx context.Context, root *clientv3.Client) error {
			response, err := root.Put(ctx, key, "value")
			if err == nil {
				c.revision = response.Header.Revision
			}
			return err
		})
	}
}

// enablesAuth may repeat calls that have worked, and so judges only by the login.
func enablesAuth(c *cluster) error {
	c.isAuthOn = true
	return await(func() error {
		calls := c.atMember(func(ctx context.Context, root *clientv3.Client) error {
			_, added := root.UserAdd(ctx, "root", password)
			_, granted := root.UserGrantRole(ctx, "root", "root")
			_, enabled := root.AuthEnable(ctx)
			return errors.Join(added, granted, enabled)
		})
		if _, err := c.login(); err != nil {
			return errors.Join(calls, err)
		}
		return nil
	})
}

func revokes(authority, name string) step {
	return func(c *cluster) error { return writeRevocations(c.directory, authority, name) }
}
