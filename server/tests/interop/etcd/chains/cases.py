"""Generates certificate chains that exercise each rule of path validation."""

import datetime
import ipaddress
import itertools
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.name import _ASN1Type
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose
from cryptography.x509.oid import NameOID

NOW = datetime.datetime.now(datetime.timezone.utc)
YEAR = datetime.timedelta(days=365)
ANY_POLICY = 0
serials = itertools.count(1000)


def der(tag, *parts):
    body = b"".join(parts)
    size = len(body)
    return bytes([tag, size] if size < 128 else [tag, 0x82, size >> 8, size & 255]) + body


def extension(oid, value, critical=True):
    return {oid: (value, critical)}


def basic(path_length=None, ca=True):
    fields = [der(1, b"\xff")] * ca + [der(2, bytes([n])) for n in [path_length] if n is not None]
    return extension("2.5.29.19", der(0x30, *fields))


def key_usage(bits):
    return extension("2.5.29.15", der(3, bytes([(bits & -bits).bit_length() - 1, bits])))


def purposes(*oids):
    return extension("2.5.29.37", x509.ExtendedKeyUsage(oids).public_bytes(), False)


def general_name(text):
    kind, _, value = text.partition(":")
    if kind == "ip" and "/" in value:
        network = ipaddress.ip_network(value)
        return der(0x87, network.network_address.packed, network.netmask.packed)
    if kind == "ip":
        return der(0x87, ipaddress.ip_address(value).packed)
    if kind == "dir":
        return der(0xA4, name(value).public_bytes())
    return der({"email": 0x81, "dns": 0x82, "uri": 0x86}[kind], value.encode())


def names(*texts):
    """Every certificate is valid for loopback, so that it can identify a server too."""
    listed = map(general_name, ["ip:127.0.0.1", *texts])
    return extension("2.5.29.17", der(0x30, *listed), False)


def constraints(permitted=(), excluded=(), critical=True):
    lists = [
        der(tag, *(der(0x30, general_name(text)) for text in texts))
        for tag, texts in [(0xA0, permitted), (0xA1, excluded)]
        if texts
    ]
    return extension("2.5.29.30", der(0x30, *lists), critical)


def policy_id(number):
    return der(6, b"\x55\x1d\x20\0" if number == ANY_POLICY else bytes([0x2A, 3, number]))


def policies(*numbers):
    return extension("2.5.29.32", der(0x30, *(der(0x30, policy_id(n)) for n in numbers)))


def mapping(source, target):
    return extension("2.5.29.33", der(0x30, der(0x30, policy_id(source), policy_id(target))))


def policy_limits(explicit=None, mapping=None):
    pairs = [(0x80, explicit), (0x81, mapping)]
    fields = [der(tag, bytes([count])) for tag, count in pairs if count is not None]
    return extension("2.5.29.36", der(0x30, *fields))


def inhibit_any(count):
    return extension("2.5.29.54", der(2, bytes([count])))


def name(common_name, kind=_ASN1Type.UTF8String):
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name, kind)])


class Certificate:
    """`settings` maps OIDs to extensions, or to None to omit one. Other keys change the fields."""

    def __init__(self, common_name, issuer, settings):
        self.common_name = settings.get("name", common_name)
        self.key = settings.get("key") or ec.generate_private_key(ec.SECP256R1())
        issuer = issuer or self
        start = NOW + YEAR * settings.get("start", -1)
        builder = x509.CertificateBuilder(
            name(issuer.common_name),
            name(self.common_name),
            self.key.public_key(),
            next(serials),
            start,
            start + 2 * YEAR,
        )
        for oid, setting in settings.items():
            if oid[0].isdigit() and setting:
                value = x509.UnrecognizedExtension(x509.ObjectIdentifier(oid), setting[0])
                builder = builder.add_extension(value, setting[1])
        signer = ec.generate_private_key(ec.SECP256R1()) if "forged" in settings else issuer.key
        self.x509 = builder.sign(signer, hashes.SHA256())
        self.pem = self.x509.public_bytes(Encoding.PEM)
        self.key_pem = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def revoke(self, certificate, issuer_name):
        entry = x509.RevokedCertificateBuilder(certificate.x509.serial_number, NOW - YEAR).build()
        builder = x509.CertificateRevocationListBuilder(issuer_name, NOW - YEAR, NOW + YEAR)
        signed = builder.add_revoked_certificate(entry).sign(self.key, hashes.SHA256())
        return signed.public_bytes(Encoding.PEM)


@dataclass
class Chain:
    label: str
    trusted: list
    # Starts with the end entity.
    presented: list


def chain(label, *levels, trusted=0):
    """Issues a certificate for each of `levels`, from the root down to the end entity."""
    prefix, issued = f"chain {next(serials)}", []
    for depth, settings in enumerate(levels):
        defaults = names() if depth == len(levels) - 1 else basic()
        issuer = issued[-1] if issued else None
        if "renewal" in settings:
            defaults["name"] = issuer.common_name
        issued.append(Certificate(f"{prefix} level {depth}", issuer, defaults | settings))
    return Chain(label, [issued[trusted]], issued[:trusted:-1] or issued[-1:])


RESTRICTIONS = {
    "none": {},
    "expired": {"start": -3},
    "not yet valid": {"start": 1},
    "forged": {"forged": True},
    "serverAuth": purposes(Purpose.SERVER_AUTH),
    "clientAuth": purposes(Purpose.CLIENT_AUTH),
    "any purpose": purposes(Purpose.ANY_EXTENDED_KEY_USAGE),
    "codeSigning": purposes(Purpose.CODE_SIGNING),
    "unknown purpose": purposes(x509.ObjectIdentifier("1.2.3.4")),
    "pathlen 0": basic(0),
    "pathlen 1": basic(1),
    "not a CA": basic(ca=False),
    "no basic constraints": {"2.5.29.19": None} | names(),
    "keyCertSign": key_usage(0x04),
    "digitalSignature and cRLSign": key_usage(0x82),
    "unknown critical": extension("1.2.3.4", der(5)),
    "unknown, not critical": extension("1.2.3.4", der(5), False),
    "critical CRL points": extension(
        "2.5.29.31", der(0x30, der(0x30, der(0xA0, der(0xA0, general_name("uri:ldap:///a")))))
    ),
    "critical policies": policies(1),
    "explicit policy": policy_limits(explicit=0),
    "inhibit anyPolicy": inhibit_any(0),
    "critical directory constraint": constraints(["dir:other"]),
    "directory constraint": constraints(["dir:other"], critical=False),
    "other network": constraints(["ip:10.0.0.0/8"]),
    "other network, not critical": constraints(["ip:10.0.0.0/8"], critical=False),
}

# A constraint, and the names to try under it.
NAMES = {
    "dns:a.test": "dns:a.test dns:X.y.A.test dns:*.a.test dns:*.test dns:ba.test dns:a.test. "
    "dns:x_y.a.test uri:spiffe://b.test/x uri:urn:x:y email:x@b.test",
    "dns:.a.test": "dns:a.test dns:x.a.test dns:*.a.test",
    "dns:": "dns:a.test",
    "uri:a.test": "uri:spiffe://a.test/ns/x uri:spiffe://x.a.test uri:https://u@A.test:1/ "
    "uri:https://a.test@b.test/ uri:https://b.test/a.test uri:https://10.0.0.1/ uri:urn:a.test",
    "uri:.a.test": "uri:spiffe://a.test uri:spiffe://x.a.test",
    "email:a.test": "email:x@a.test email:x@y.a.test email:x@b.test email:a.test",
    "email:x@a.test": 'email:x@A.test email:X@a.test email:"x"@a.test',
    "ip:10.0.0.0/9": "ip:10.127.0.1 ip:10.128.0.1 ip:::ffff:10.0.0.1",
    "ip:fd00::/8": "ip:fd00::1 ip:fe00::1",
}


def restricted_chains():
    for label, settings in RESTRICTIONS.items():
        yield chain(f"root: {label}", settings, {}, {})
        yield chain(f"intermediate: {label}", {}, settings, {}, {})
        yield chain(f"trusted intermediate: {label}", {}, settings, {}, trusted=1)
        yield chain(f"end entity: {label}", {}, settings)
        yield chain(f"pinned: {label}", {}, settings, trusted=1)
    yield chain("renewal under pathlen 0", basic(0), {"renewal": True}, {})
    yield chain("critical key identifier", {}, extension("2.5.29.14", der(4, b"id")), {})
    yield chain("eight intermediates", *[{}] * 10)


def constrained_chains():
    for constraint, texts in NAMES.items():
        loopback = ["ip:127.0.0.0/8"] if constraint.startswith("ip") else []
        for text in texts.split():
            permitted = constraints([constraint, *loopback])
            yield chain(f"{text}, permitted {constraint}", permitted, names(text))
            excluded = constraints(excluded=[constraint])
            yield chain(f"{text}, excluded {constraint}", {}, excluded, names(text))
    own, other = constraints(["dns:a.test"]), names("dns:b.test")
    yield chain("an intermediate's name", own, other, {})
    yield chain("a CA's own name", {}, own | other, {})
    yield chain("one bad name of two", own, names("dns:a.test", "dns:b.test"))
    yield chain("a wider constraint below", own, constraints(["dns:test"]), other)
    yield chain("invalid constraint", {}, constraints(excluded=["dns:a..test"]), {})
    yield chain("invalid mask", {}, extension("2.5.29.30", bytes.fromhex(
        "300ea10c300a87080a000000ff00ff00")), {})  # fmt: skip
    yield chain("empty constraints", {}, constraints(), {})


def policy_chains(random, count):
    def choose(*options):
        return random.choice(options)

    def asserted():
        anything = policies(ANY_POLICY)
        return choose({}, policies(1), policies(2), policies(1, 2), anything, anything)

    for number in range(count):
        levels = [{}]
        for depth in range(choose(1, 2, 3)):
            explicit = choose(0, 0, 1, 2, 3) if depth == 0 else None
            levels.append(
                asserted()
                | choose({}, {}, mapping(1, 2), mapping(2, 1))
                | choose({}, {}, inhibit_any(0), inhibit_any(1))
                | choose({}, {}, {}, {"renewal": True})
                | policy_limits(explicit, choose(0, 1, 9, 9))
            )
        yield chain(f"policies {number}", *levels, asserted())
    yield chain("mapping to anyPolicy", {}, policies(1) | mapping(1, ANY_POLICY), {})


def alternative_chains():
    """The same CA has two certificates, of which one is unacceptable."""
    for label in ["expired", "codeSigning", "other network", "unknown critical"]:
        case = chain(f"second root after: {label}", RESTRICTIONS[label], {})
        bad = case.trusted[0]
        case.trusted.append(Certificate(bad.common_name, None, basic() | {"key": bad.key}))
        yield case
        case = chain(f"second intermediate after: {label}", {}, RESTRICTIONS[label], {})
        bad = case.presented[1]
        settings = basic() | {"key": bad.key}
        case.presented.append(Certificate(bad.common_name, case.trusted[0], settings))
        yield case
    case = chain("out of order, with the root", {}, {}, {}, {})
    case.presented[1:] = case.trusted + case.presented[:0:-1]
    yield case
    case = chain("missing intermediate", {}, {}, {})
    case.presented.pop()
    yield case


def all_chains(random):
    return [
        *restricted_chains(),
        *constrained_chains(),
        *policy_chains(random, 60),
        *alternative_chains(),
    ]


def revoked_chains():
    """Yields chains, each with a revocation list of its own, because etcd reads only one."""
    for label, issuer, revoked, trusted in [
        ("end entity", 1, 0, 0),
        ("intermediate", 2, 1, 0),
        ("end entity of a trusted intermediate", 1, 0, 1),
    ]:
        case = chain(f"revoked {label}", {}, {}, {}, trusted=trusted)
        path = case.presented + case.trusted
        spelling = name(path[issuer].common_name, _ASN1Type.PrintableString)
        yield case, path[issuer].revoke(path[revoked], spelling)
