#!/usr/bin/env php
<?php
// The `pairs` command of the driver protocol in clients/conformance. A PHP process runs only one task.

require __DIR__ . '/../clients/php/vendor/autoload.php';

$locks = new Ticketing\Client(getenv('GATEWAY'));
echo "0\tstarted\n";
while ($line = fgets(STDIN)) {
    [$id, , , $ms] = explode("\t", $line);
    for ($pairs = 0, $end = hrtime(true) + (int) $ms * 1e6; hrtime(true) < $end; $pairs++) {
        $locks->acquire('pairs/0', lease: 30, wait: 30)->release();
    }
    echo "$id\tpairs\t$pairs\n";
}
