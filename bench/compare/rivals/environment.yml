# Redis, PostgreSQL and ZooKeeper's JVM, from conda-forge.
channels: [conda-forge, nodefaults]
dependencies:
  - openjdk=25
  - postgresql=18
  - redis-server=8.8
