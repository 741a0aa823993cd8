// Part of the statically linked program (.ci/static). Its glibc and OpenSSL are those of the machine that built it, but
// they find the configuration of the machine that runs it.

#include <nss.h>
#include <stdlib.h>
#include <unistd.h>

// Both configurations can name modules. Those are made for the machine's own libraries, and would bring a second libc
// into the process.
__attribute__((constructor)) static void load_no_modules(void) {
    // Instead of /etc/nsswitch.conf. These two are built in. haypile looks up neither users nor services.
    __nss_configure_lookup("hosts", "files dns");
    // Instead of /usr/lib/ssl/openssl.cnf, unless the user names a file.
    setenv("OPENSSL_CONF", "/dev/null", 0);
}

// Where OpenSSL finds the machine's authorities, unless SSL_CERT_FILE is set. By itself it knows only Debian's place.
const char *__wrap_X509_get_default_cert_file(void) {
    static const char *const bundles[] = {
        "/etc/ssl/certs/ca-certificates.crt",                // Debian, Ubuntu, Arch, Alpine
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", // Red Hat, Fedora, Amazon Linux
        "/etc/ssl/ca-bundle.pem",                            // SUSE
    };
    for (size_t at = 0; at < sizeof bundles / sizeof *bundles; at++) {
        if (access(bundles[at], R_OK) == 0) return bundles[at];
    }
    return "/etc/ssl/cert.pem";
}
