# Prints the parts of the shell scripts that can affect one gate: its row, the code outside of all
# functions, and every function that those name, directly or not. Comments are left out.
#
#   awk -v gate=NAME -f .ci/reachable.awk .ci/run .ci/*.sh
#
# A function that is not laid out as usual counts as code outside of functions.

/^ *#/ || /^$/ { next }

!name && /^[a-z_0-9]+\(\) [({]$/ { name = substr($0, 1, index($0, "(") - 1) }

name {
    body[name] = body[name] $0 "\n"
    if (/^[})]/) name = ""
    next
}

$1 != "row" || $2 == gate { outside = outside $0 "\n" }

function visit(code,    words, count, at) {
    printf "%s", code
    count = split(code, words, /[^a-zA-Z_0-9]+/)
    for (at = 1; at <= count; at++)
        if (words[at] in body && !(words[at] in seen)) {
            seen[words[at]]
            visit(body[words[at]])
        }
}

END { visit(outside) }
