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

package:
	rm -rf $(PROJECT)
	mkdir -p $(PROJECT)/src/main/java
	cd $(PROJECT) && ../../../conformance/install-readme.sh ../../README.md java src/main/java/BuyASeat.java
	sed -n '/<dependency>/,/<.dependency>/p' README.md | sed '/<dependencies>/r /dev/stdin' src/test/empty-pom.xml >$(PROJECT)/pom.xml
	cd $(PROJECT) && $(MVN) --quiet compile
	cd $(PROJECT) && java -cp 'target/classes:../*' BuyASeat

driver:
	$(MVN) --quiet test-compile
