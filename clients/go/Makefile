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
package: export GOMODCACHE = $(dir $(TEST_PROJECT))modules
package: export GOFLAGS += -modcacherw
package:
	cd '$(TEST_PROJECT)' && go mod init example && '$(CURDIR)'/../conformance/install-readme.sh '$(CURDIR)'/README.md go main.go
	cd '$(TEST_PROJECT)' && go run . | grep 'sold A-12 with fencing token'
	for file in buy_test.go metrics.go; do \
		sed -n '/^```go '$$file'/,/^```$$/{/^```/!p}' README.md >'$(TEST_PROJECT)'/$$file; \
	done
	cp testdata/metrics_test.go '$(TEST_PROJECT)'
	cd '$(TEST_PROJECT)' && rm client.toml && go get go.opentelemetry.io/otel/metric@v1.37.0 && go test -vet off .

driver:
	go build -o build/driver ./internal/driver
