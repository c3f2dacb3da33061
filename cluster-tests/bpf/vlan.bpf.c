// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Adds a VLAN tag to outgoing frames, for kernels without VLAN interfaces. As with a VLAN interface, the tag
// is stored in the skb metadata, for the hardware to insert.
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/pkt_cls.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

SEC("tc/none")
int vlan_0(struct __sk_buff *skb)
{
	bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), 0);
	return TC_ACT_OK;
}

SEC("tc/another")
int vlan_100(struct __sk_buff *skb)
{
	bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), 100);
	return TC_ACT_OK;
}

char _license[] SEC("license") = "GPL";
