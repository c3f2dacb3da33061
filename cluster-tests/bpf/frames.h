// SPDX-License-Identifier: Apache-2.0
//
// Constants and helpers that the XDP programs of the benchmarks share.
#pragma once

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// Flows that share a source address differ in their source port.
#define PORT_BITS 14
#define FIRST_PORT 1024

#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_PSH 0x08
#define TCP_ACK 0x10
#define TCP_WINDOW 64240
#define TCP_HEADER_BYTES 20
// The header of a SYN or SYN-ACK also has an MSS option of 1460.
#define SYN_HEADER_BYTES 24
#define SYN_MSS_OPTION 0x020405b4
#define OFFSET_AND_FLAGS(header_bytes, flags) ((header_bytes) / 4 << 12 | (flags))

struct tcp_header {
	__be16 source_port;
	__be16 destination_port;
	__be32 sequence;
	__be32 acknowledgement;
	__be16 offset_and_flags;
	__be16 window;
	__be16 checksum;
	__be16 urgent_pointer;
};

static __always_inline void set_mac(__u8 *to, __u64 mac)
{
	for (int i = 0; i < 6; i++)
		to[i] = mac >> (8 * (5 - i));
}

static __always_inline __u32 sum_halves(__u32 word)
{
	return (word >> 16) + (word & 0xffff);
}

static __always_inline __u16 fold(__u32 sum)
{
	sum = sum_halves(sum);
	return ~sum_halves(sum);
}

// Returns the client's initial sequence number for a generated connection.
static __always_inline __u32 client_isn(__u32 connection)
{
	return (connection + 1) * 0x9e3779b1;
}

// Returns the server's initial sequence number for a generated connection.
static __always_inline __u32 server_isn(__u32 connection)
{
	return (connection + 1) * 0x85ebca6b;
}
