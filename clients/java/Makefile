# `make test-clients CLIENT=java` in the repository root runs these targets with a server.

# Short runs finish sooner without the optimizing compiler.
QUICK := -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
export MAVEN_OPTS += $(QUICK)
MVN := mvn --batch-mode --no-transfer-progress
PROJECT := target/project

.PHONY: lint fix docs test package driver

lint:
	$(MVN) --quiet spotless:check test-compile

fix:
	$(MVN) --quiet spotless:apply

docs:
	$(MVN) --quiet javadoc:javadoc

test:
	$(MVN) test -DargLine='$(QUICK)'

# Each example in the README starts with a comment that names its file.
package:
	rm -rf $(PROJECT)
	mkdir -p $(PROJECT)/src/test/java
	cd $(PROJECT) && ../../../conformance/install-readme.sh ../../README.md java examples
	cd $(PROJECT) && awk '/^\/\/ .*\.java$$/ { file = "src/test/java/" $$2 } { print >file }' examples
	cp src/test/readme/*.java $(PROJECT)/src/test/java
	sed -n '/<dependency>/,/<.dependency>/p' README.md | sed '/<dependencies>/r /dev/stdin' src/test/readme/pom.xml >$(PROJECT)/pom.xml
	cd $(PROJECT) && $(MVN) --quiet test -DforkCount=0 -Dtest=ShopTest,LockMetricsTest
	cd $(PROJECT) && java -cp 'target/test-classes:.dist/*' BuyASeat

driver:
	$(MVN) --quiet test-compile
