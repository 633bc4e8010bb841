import os
import subprocess
import sys
from pathlib import Path


def test_transactions_with_djangos_own_test_runner(services, config):
    services.start_database()
    env = os.environ | {"PGHOST": services.dir / "postgres"}
    cases = Path(__file__).with_name("django_cases.py")
    subprocess.run([sys.executable, cases], env=env, check=True, timeout=280)
