//go:build !older

package kubernetes

import (
	"context"
	"time"

	"k8s.io/apiserver/pkg/registry/generic"
	genericoptions "k8s.io/apiserver/pkg/server/options"
	serverstorage "k8s.io/apiserver/pkg/server/storage"
	"k8s.io/apiserver/pkg/storage/cacher/consistency"
)

// getsFromStore are the flags with which a get doesn't wait for the watch cache.
var getsFromStore = []string{"--feature-gates=ConsistentGetFromCache=false"}

// checkPeriod is how often the watch cache is compared with the store: a constant of five minutes in production.
func checkPeriod() *time.Duration { return &consistency.CheckPeriod }

func (strategy) AllowUnconditionalUpdate(context.Context) bool { return false }
func (strategy) AllowCreateOnUpdate(context.Context) bool      { return false }

func optionsGetter(etcd *genericoptions.EtcdOptions, factory serverstorage.StorageFactory) generic.RESTOptionsGetter {
	return etcd.CreateRESTOptionsGetter(factory, nil, nil)
}
