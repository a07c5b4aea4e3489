// Package kubernetes pins the packages whose tests run.py runs, so that `go mod tidy` keeps their dependencies.
package kubernetes

import (
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/cacher/delegator"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
)
