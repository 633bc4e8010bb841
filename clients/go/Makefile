# Called by `make test-clients`; see ../conformance/README.md.

.PHONY: lint test package driver

lint:
	! gofmt -l *.go internal testdata ../conformance/checker | grep .
	go mod tidy -diff
	go vet ./...
	go vet -C ../conformance/checker .

test:
	go test -race -count 1 -timeout 2m .

# A shared cache would keep an earlier build of the same version.
package: export GOMODCACHE = $(CURDIR)/build/example/_modules
package: export GOFLAGS += -modcacherw
package:
	rm -rf build/example && mkdir -p build/example
	cd build/example && go mod init example && ../../../conformance/install-readme.sh ../../README.md go main.go
	cd build/example && go run . | grep 'sold A-12 with fencing token'
	for file in buy_test.go metrics.go; do \
		sed -n '/^```go '$$file'/,/^```$$/{/^```/!p}' README.md >build/example/$$file; \
	done
	cp testdata/metrics_test.go build/example
	cd build/example && rm client.toml && go get go.opentelemetry.io/otel/metric@v1.37.0 && go test -vet off .

driver:
	go build -o build/driver ./internal/driver
