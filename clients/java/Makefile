# `make test-clients CLIENT=java` in the repository root runs these targets with a server.

# Short runs finish sooner without the optimizing compiler.
QUICK := -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
export MAVEN_OPTS += $(QUICK)
MVN := mvn --batch-mode --no-transfer-progress

.PHONY: lint fix docs test package driver

lint:
	$(MVN) --quiet spotless:check test-compile

fix:
	$(MVN) --quiet spotless:apply

docs:
	$(MVN) --quiet javadoc:javadoc

test:
	$(MVN) test -DargLine='$(QUICK)'

# A copy from an earlier run would hide a failed installation. Each example starts with a comment that names its file.
package: PROJECT = '$(TEST_PROJECT)'
package: JAR = $(shell grep -o '~/.m2/[^ ]*\.jar' README.md)
package:
	rm -f $(JAR)
	cd $(PROJECT) && '$(CURDIR)'/../conformance/install-readme.sh '$(CURDIR)'/README.md java BuyASeat.java
	cd $(PROJECT) && java -cp $(JAR) BuyASeat.java >output && grep 'A-12 with fencing token' output
	mkdir -p $(PROJECT)/src/test/java
	sed -n '/^```java$$/,/^```$$/{/^```/!p}' README.md | \
		awk -v dir=$(PROJECT)/src/test/java/ '/^\/\/ .*\.java$$/ { file = dir $$2 } { print >file }'
	cp src/test/readme/*.java $(PROJECT)/src/test/java
	sed -n '/<dependency>/,/<.dependency>/p' README.md | sed '/<dependencies>/r /dev/stdin' src/test/readme/pom.xml >$(PROJECT)/pom.xml
	cd $(PROJECT) && $(MVN) --quiet test -DforkCount=0 -Dtest=ShopTest,LockMetricsTest

driver:
	$(MVN) --quiet test-compile
