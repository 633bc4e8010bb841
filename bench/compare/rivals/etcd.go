// Command etcd is the etcd server, unmodified. `go install` refuses its module, which has replace directives.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	etcdmain.Main(os.Args)
}
