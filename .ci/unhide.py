"""Removes `#[doc(hidden)]` from the rustdoc JSON on standard input.

cargo-semver-checks ignores hidden items, but released names live on as hidden re-exports and must
still be checked. The modules and re-exports named as arguments stay hidden.
"""

import json
import sys

HIDDEN = {"other": "#[doc(hidden)]"}

crate = json.load(sys.stdin)
for item in crate["index"].values():
    name = item["name"] if "module" in item["inner"] else item["inner"].get("use", {}).get("name")
    if name not in sys.argv[1:]:
        item["attrs"] = [attribute for attribute in item["attrs"] if attribute != HIDDEN]
json.dump(crate, sys.stdout)
