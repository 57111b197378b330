"""Print the seconds and the number of tests of each test file in pytest's JUnit reports: durations.py REPORT..."""

import re
import sys
from collections import defaultdict
from xml.etree import ElementTree

durations = defaultdict(list)
for report in sys.argv[1:]:
    for case in ElementTree.parse(report).iter("testcase"):
        # A module that was skipped as a whole has only a name, and an interrupted test has no attributes.
        if module := case.get("classname") or case.get("name"):
            file = re.sub(r"\.Test.*", "", module).replace(".", "/") + ".py"
            durations[file].append(float(case.get("time", 0)))
for file, seconds in sorted(durations.items(), key=lambda item: -sum(item[1])):
    print(f"{sum(seconds):8.1f} s {len(seconds):5} tests  {file}")
