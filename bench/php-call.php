#!/usr/bin/env php
<?php

// Makes one call of a crowd, and prints its outcome: php-call.php --wait=S --lease=S [OPTION]... KEY...

use Ticketing\Client;
use Ticketing\Exception\TicketingException;
use Ticketing\Key;

require __DIR__ . '/../clients/php/vendor/autoload.php';

$options = getopt('', ['wait:', 'lease:', 'shared', 'permits:', 'dismissible', 'scope', 'hook'], $firstKey);
$keys = array_map(fn (string $name): Key => match (true) {
    isset($options['shared']) => Key::shared($name),
    isset($options['permits']) => Key::permits($name, (int) $options['permits']),
    default => Key::exclusive($name),
}, array_slice($argv, $firstKey));
$terms = [
    'wait' => (float) $options['wait'],
    'lease' => (float) $options['lease'],
    'dismissible' => isset($options['dismissible']),
];
$hook = fn (object $event): int => print $event::class . "\n";
$locks = new Client(getenv('GATEWAY'), onEvent: isset($options['hook']) ? $hook : null);
try {
    if (isset($options['scope'])) {
        echo $locks->withLock($keys, fn (): string => 'released', ...$terms);
    } else {
        echo $locks->acquire($keys, ...$terms)->release() ? 'released' : 'not_current';
    }
} catch (TicketingException $error) {
    echo $error::OUTCOME;
}
