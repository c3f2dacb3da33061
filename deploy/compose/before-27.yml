# Override for Docker Engine versions before 27, which `make compose` adds when it is needed. These versions create a
# container's interfaces before they apply `sysctls`, so the interfaces do not inherit the `conf.default` values and must
# be configured individually. Later versions reject these per-interface settings.

x-settings: &settings
  sysctls:
    net.ipv4.conf.eth0.accept_redirects: 0
    net.ipv4.conf.eth0.secure_redirects: 0
    net.ipv4.conf.eth0.send_redirects: 0
    net.ipv4.conf.eth0.accept_source_route: 0
    net.ipv6.conf.eth0.accept_ra: 0
    net.ipv6.conf.eth0.accept_redirects: 0
    net.ipv4.conf.eth1.accept_redirects: 0
    net.ipv4.conf.eth1.secure_redirects: 0
    net.ipv4.conf.eth1.send_redirects: 0
    net.ipv4.conf.eth1.accept_source_route: 0
    net.ipv6.conf.eth1.accept_ra: 0
    net.ipv6.conf.eth1.accept_redirects: 0
    net.ipv4.conf.eth2.accept_redirects: 0
    net.ipv4.conf.eth2.secure_redirects: 0
    net.ipv4.conf.eth2.send_redirects: 0
    net.ipv4.conf.eth2.accept_source_route: 0
    net.ipv6.conf.eth2.accept_ra: 0
    net.ipv6.conf.eth2.accept_redirects: 0

services:
  fw-a: *settings
  fw-b: *settings
  fw-c: *settings
