// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Validates ESP, GRE and UDP without summing their payload. See tunnel.rs and inner_checksum.rs in
// dataplane/src/packet.

#define GRE_KEY_FLAG 0x2000
#define GRE_SEQUENCE_FLAG 0x1000
#define VXLAN_FIRST_WORD 0x08000000
// The length of a VXLAN header, and of a Geneve header without options.
#define OVERLAY_HEADER_LEN 8

// Returns false if the frame certainly has no IP packet at `offset` whose checksum was left for the NIC.
static __always_inline int may_have_partial_checksum(hook_context *ctx, __u32 offset)
{
	union {
		struct iphdr v4;
		struct ipv6hdr v6;
		__u32 words[10];
	} ip = {};
	__u32 header_len = sizeof(ip.v6), protocol;
	__be16 checksum = 0;
	__u64 sum = 0;

	if (load_bytes(ctx, offset, &ip, sizeof(ip.v4)))
		return 0;
	if (ip.v4.version == 4) {
		header_len = ip.v4.ihl * 4;
		protocol = ip.v4.protocol;
		sum = (__u64)ip.v4.saddr + ip.v4.daddr + bpf_htons(bpf_ntohs(ip.v4.tot_len) - header_len);
	} else {
		if (ip.v4.version != 6 || load_bytes(ctx, offset, &ip, sizeof(ip.v6)))
			return 0;
		protocol = ip.v6.nexthdr;
#pragma unroll
		for (int i = 2; i < 10; i++)
			sum += ip.words[i];
		sum += ip.v6.payload_len;
	}
	if (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP)
		return 0;
	offset += header_len + (protocol == IPPROTO_TCP ? 16 : 6);
	return !load_bytes(ctx, offset, &checksum, sizeof(checksum)) && checksum == fold(sum + bpf_htons(protocol));
}

// Returns the length of the VXLAN or Geneve header that begins with `word`, with the inner Ethernet header, or 0.
static __always_inline __u32 overlay_len(__u32 word)
{
	if (word == VXLAN_FIRST_WORD)
		return OVERLAY_HEADER_LEN + ETH_HLEN;
	return word >> 30 == 0 && (__u16)word == ETH_P_TEB ? OVERLAY_HEADER_LEN + (word >> 24) * 4 + ETH_HLEN : 0;
}

// Returns false if a datagram of `length` bytes certainly carries no IP packet. This spares most datagrams a copy of
// their first bytes. Half of QUIC's packets begin like an IP header, but few have a plausible length in it.
static __always_inline int may_be_udp_tunnel(struct udphdr *udp, void *end, __u32 length)
{
	__be32 *words = (void *)(udp + 1);
	__u32 word;

	if (length < sizeof(*udp) + sizeof(struct iphdr))
		return 0;
	if (!in_bounds(words, 2 * sizeof(*words), end))
		return 1;
	word = bpf_ntohl(words[0]);
	if (word >> 28 == 4)
		return (__u16)word < length;
	return word >> 28 == 6 ? bpf_ntohl(words[1]) >> 16 < length : overlay_len(word);
}

// Returns true if the engine would accept the structure of the ESP, GRE or UDP packet, and has no
// checksum to complete inside it. `partial` is set if a local stack may have left such a checksum for the NIC. The
// outer checksum does not reveal that, because the stack computes it as if the inner one were complete.
static __always_inline int is_ordinary_datagram(hook_context *ctx, void *end, const struct parsed_packet *pkt, __u32 partial)
{
	__u32 word = 0, offset = l4_offset(pkt), header_len;

	if (pkt->protocol == IPPROTO_UDP) {
		if (!partial || !may_be_udp_tunnel(l4_header(ctx, pkt), end, pkt->l4_length))
			return 1;
		offset += sizeof(struct udphdr);
	}
	if (load_bytes(ctx, offset, &word, sizeof(word)))
		return 0;
	word = bpf_ntohl(word);
	if (pkt->protocol == IPPROTO_ESP)
		return word != 0;
	if (pkt->protocol == IPPROTO_GRE) {
		header_len = 4 + (word >> 16 & GRE_KEY_FLAG ? 4 : 0) + (word >> 16 & GRE_SEQUENCE_FLAG ? 4 : 0);
		if (word >> 16 & ~(GRE_KEY_FLAG | GRE_SEQUENCE_FLAG) || pkt->l4_length < header_len)
			return 0;
		if ((__u16)word == ETH_P_TEB)
			header_len += ETH_HLEN;
	} else {
		header_len = overlay_len(word);
	}
	return !partial || !may_have_partial_checksum(ctx, offset + header_len);
}
