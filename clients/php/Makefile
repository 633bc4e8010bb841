# `make test-clients CLIENT=php` in the repository root runs these targets with a server.
# They need Debian's php-curl, composer, phpunit and php-codesniffer, and download nothing.

export COMPOSER_ALLOW_SUPERUSER := 1
export COMPOSER_NO_INTERACTION := 1
PHPUNIT := phpunit --bootstrap vendor/autoload.php --do-not-cache-result --fail-on-warning --fail-on-risky
# PHP_CodeSniffer 3.7 takes a readonly class for a side effect.
STYLE := -q --standard=PSR12 --exclude=PSR1.Files.SideEffects src tests ../../bench/php-call.php

.PHONY: lint fix test package

lint:
	composer validate --strict --no-check-version
	phpcs $(STYLE)

fix:
	phpcbf $(STYLE)

test: vendor/autoload.php
	$(PHPUNIT) --exclude-group package tests

package: vendor/autoload.php
	$(PHPUNIT) --group package tests

vendor/autoload.php: composer.json
	composer dump-autoload --quiet --dev
	touch $@
