"""Relays that are set up wrongly refuse to start, or refuse the switch."""

from deployment import Move
from launcher import equal, eventually, free_port, free_url, request, run
from outages import closes_connections


def advertise(member, url):
    member.stop()
    # etcd ignores a repeated flag if an earlier one has listed its value.
    member.command = [it for it in member.command if not it.startswith("--advertise-client-urls")]
    member.command.append(f"--advertise-client-urls={url}")
    member.start()
    member.wait_healthy()


def every_advertised_url_must_lead_to_a_relay(server, etcd):
    with Move(server, etcd) as move:
        move.start()
        for member in move.etcd.members[0], move.quorate.members[0]:
            # Nothing serves the first, and the member itself serves the second.
            for url in free_url(), member.url:
                advertise(member, f"{move.endpoints},{url}")
                move.refuses("quorate", f"advertises {url}")
            advertise(member, move.endpoints)
            move.ready()


def every_member_needs_a_running_relay(server, etcd):
    with Move(server, etcd, 2) as move:
        move.start()
        assert "move switch" in move.refusal("fence", "--yes")
        move.relays[1].stop()
        move.refuses("quorate", move.controls[1])
        move.relays[1].start()
        move.ready()
        for unlisted in reversed(move.public):
            move.process.stop()
            move.controls.pop()
            move.follow()
            move.refuses("quorate", unlisted)


def a_relay_must_lead_to_its_own_members(server, etcd):
    with Move(server, etcd, 2) as move:
        move.start()
        old, new, absent = move.etcd.members, move.quorate.members, free_url()
        for changes, text in [
            ({"from": new[1].url, "to": old[1].url}, "it does not lead to this etcd"),
            ({"to": old[1].url}, "it does not lead to this quorate"),
            ({"from": old[0].url}, "it leads to m0 of etcd"),
            ({"to": new[0].url}, "it leads to m0 of quorate"),
            ({"to": absent}, absent),
        ]:
            move.restart_relay(1, changes)
            move.refuses("quorate", f"{move.controls[1]}: {text}")
        move.restart_relay(1)
        move.ready()


def a_relay_names_a_port_that_is_taken(server, etcd):
    with Move(server, etcd) as move:
        move.start()
        for changes, taken in [
            ({"control": f"127.0.0.1:{free_port()}"}, move.endpoints.removeprefix("http://")),
            ({"listen": free_url()}, move.controls[0]),
        ]:
            done = run(*move.relay_command(0, changes), succeeds=False)
            equal(done.returncode, 1)
            assert taken in done.stderr and "in use" in done.stderr, done
        move.ready()


def a_relay_obeys_only_its_own_move(server, etcd):
    with Move(server, etcd) as move, Move(server, etcd) as other:
        move.start()
        other.start()
        move.restart_relay(0, {"control-file": other.control_file})
        move.relays[0].until("a closed connection", lambda: closes_connections(move.endpoints))
        move.refuses("quorate", "relay.pem")
        assert closes_connections(move.endpoints)
        move.restart_relay(0)
        eventually("the relay", lambda: request("GET", f"{move.endpoints}/health").ok())


CASES = [
    every_advertised_url_must_lead_to_a_relay,
    every_member_needs_a_running_relay,
    a_relay_must_lead_to_its_own_members,
    a_relay_names_a_port_that_is_taken,
    a_relay_obeys_only_its_own_move,
]
