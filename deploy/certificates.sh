#!/bin/sh
# Uses openssl to create a private authority, and a certificate and an admin token for each region.
#
#   deploy/certificates.sh DIR us-east:quorate.us-east.example eu-west:quorate.eu-west.example ...
#
# Each argument is REGION:HOST[,HOST...], the names by which other regions reach it (those in `cluster.regions`). It writes
#
#   DIR/authority/ca.key            keep this one offline: whoever has it can join the cluster
#   DIR/REGION/{ca.crt,region.crt,region.key,admin-token}    for that region's daemon, and for nobody else
#   DIR/REGION/values.yaml          the same for the Helm chart
#
# A HOST is a DNS name or an IP address. Keys and tokens are kept, so the same command can add a region later.
# A certificate lasts 397 days, and is made anew if its names or key have changed or it ends within 30 days. You
# can use cert-manager or your own authority instead, if its certificates allow both server and client
# authentication.
set -eu
umask 077

main() {
    if [ "$#" -lt 2 ]; then
        echo "usage: $0 DIR REGION:HOST[,HOST...]..." >&2
        exit 2
    fi
    dir=$1
    shift
    for region in "$@"; do
        case $region in
            authority:* | .* | */*) fail "\`$region\`: want REGION:HOST without a slash, and a region not named authority" ;;
            ?*:?*) alt_names "${region#*:}" > /dev/null ;;
            *) fail "\`$region\`: want REGION:HOST" ;;
        esac
    done
    authority "$dir/authority"
    keep_out_of_git "$dir/authority"
    for region in "$@"; do
        certificate "$dir/authority" "$dir/${region%%:*}" "${region%%:*}" "$(alt_names "${region#*:}")"
    done
}

fail() {
    echo "$0: $1" >&2
    exit 2
}

# alt_names HOST[,HOST...]: prints them as a subjectAltName.
alt_names() {
    octet='(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])'
    rest=$1, names=
    while [ -n "$rest" ]; do
        host=$(printf %s "${rest%%,*}" | sed 's/^ *\[\{0,1\}//; s/\]\{0,1\} *$//')
        rest=${rest#*,}
        if echo "$host" | grep -Eqx "($octet\.){3}$octet|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*"; then
            names=$names,IP:$host
        elif echo "$host" | grep -Eqx '(\*\.)?([A-Za-z0-9_-]+\.)*[0-9]*[A-Za-z_-][A-Za-z0-9_-]*\.?'; then
            names=$names,DNS:${host%.}
        else
            fail "\`$host\` is not a DNS name or an IP address; leave out any scheme and port"
        fi
    done
    echo "${names#,}"
}

authority() {
    [ ! -f "$1/ca.crt" ] || return 0
    for existing in "$dir"/*/ca.crt; do
        [ ! -f "$existing" ] || fail "$1/ca.crt is missing, but $existing exists; put the authority back, or use a new folder"
    done
    mkdir -p "$1"
    [ -f "$1/ca.key" ] || new_key "$1/ca.key"
    openssl req -x509 -new -key "$1/ca.key" -sha256 -days 3650 -subj "/CN=quorate authority" \
        -addext "keyUsage=critical,keyCertSign,cRLSign" -out "$1/ca.crt"
}

# certificate AUTHORITY FOLDER REGION NAMES
certificate() {
    mkdir -p "$2"
    keep_out_of_git "$2"
    cp "$1/ca.crt" "$2/ca.crt"
    [ -f "$2/admin-token" ] || openssl rand -hex 32 > "$2/admin-token"
    [ -f "$2/region.key" ] || new_key "$2/region.key"
    outcome=kept
    if ! is_current "$@" > /dev/null 2>&1; then
        sign "$@"
        outcome=new
    fi
    chart_values "$2" "$3" > "$2/values.yaml"
    echo "$2: $outcome certificate for $4, $(openssl x509 -in "$2/region.crt" -noout -enddate)"
}

# chart_values FOLDER REGION
chart_values() {
    case $2 in
        *-standby) echo "standby:" && indent='  ' ;;
        *) echo "region: \"$2\"" && indent= ;;
    esac
    echo "${indent}keys:"
    for pair in ca:ca.crt cert:region.crt key:region.key adminToken:admin-token; do
        echo "$indent  ${pair%:*}: |"
        sed "s/^/$indent    /" "$1/${pair#*:}"
    done
}

# Compares with a throwaway certificate, so that openssl spells the names of both alike.
is_current() {
    wanted=$(openssl req -x509 -new -key "$2/region.key" -subj "/CN=$3" -addext "subjectAltName=$4" | key_and_names)
    [ "$(key_and_names < "$2/region.crt")" = "$wanted" ] && openssl verify -CAfile "$1/ca.crt" "$2/region.crt" &&
        openssl x509 -in "$2/region.crt" -noout -checkend $((30 * 86400))
}

key_and_names() {
    openssl x509 -noout -pubkey -ext subjectAltName
}

sign() {
    [ -f "$1/ca.key" ] || fail "$3 needs a new certificate, but $1/ca.key is missing; put it back"
    printf '%s\n' "basicConstraints=critical,CA:FALSE" "keyUsage=critical,digitalSignature" \
        "extendedKeyUsage=serverAuth,clientAuth" "subjectAltName=$4" > "$2/extensions"
    openssl req -new -key "$2/region.key" -subj "/CN=$3" -out "$2/request"
    openssl x509 -req -in "$2/request" -CA "$1/ca.crt" -CAkey "$1/ca.key" -CAcreateserial -sha256 -days 397 \
        -extfile "$2/extensions" -out "$2/new.crt"
    mv "$2/new.crt" "$2/region.crt"
    rm "$2/request" "$2/extensions"
}

# The folder is often made in a clone, beside the values that are committed.
keep_out_of_git() {
    echo '*' > "$1/.gitignore"
}

new_key() {
    openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1" 2>/dev/null \
        || openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1"
}

main "$@"
