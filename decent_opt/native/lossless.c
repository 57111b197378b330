/* The lossless codec for weight differences. compression/lossless_reference.py defines the format.

   Which elements change is unpredictable, so they are first listed with a table, and no loop branches on them. */
#include "lanes.h"

#define BLOCK_BYTES 8192
#define ELEMENTS (BLOCK_BYTES / 2)
#define RICE 1664
#define GOLDEN 0x9E3779B97F4A7C15u

typedef uint16_t Unaligned16 __attribute__((aligned(1), may_alias));
typedef uint64_t Unaligned64 __attribute__((aligned(1), may_alias));
typedef uint16_t Eight __attribute__((vector_size(16)));

/* -- checksum ----------------------------------------------------------------------------------------------------- */

INLINE uint64_t split_mix(uint64_t x) {
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9u;
    x = (x ^ x >> 27) * 0x94D049BB133111EBu;
    return x ^ x >> 31;
}

uint64_t lossless_checksum(const uint8_t *data, int64_t bytes) {
    uint64_t total = bytes, key = GOLDEN, last = 0;
    for (int64_t i = 0; i < bytes / 8; i++, key += GOLDEN) total += split_mix(((const Unaligned64 *)data)[i] + key);
    if (bytes % 8 == 0) return total;
    memcpy(&last, data + bytes / 8 * 8, bytes % 8);
    return total + split_mix(last + key);
}

/* -- bits --------------------------------------------------------------------------------------------------------- */

static Eight ONES[256]; /* the positions of the ones in each byte */
static uint8_t COUNTS[256];

__attribute__((constructor)) static void fill_tables(void) {
    for (int byte = 0; byte < 256; byte++)
        for (int bit = 0; bit < 8; bit++)
            if (byte >> bit & 1) ONES[byte][COUNTS[byte]++] = bit;
}

/* List the positions of ones until there are enough, and return their number. `positions` needs 8 spare elements. */
INLINE int list_ones(const uint8_t *bits, int bytes, int enough, uint16_t *positions) {
    int64_t count = 0;
    Eight first = {0};
    for (int i = 0; i < bytes && count < enough; i++, first += 8) {
        uint8_t byte = bits[i];
        Eight found = ONES[byte] + first;
        memcpy(positions + count, &found, sizeof found);
        count += COUNTS[byte];
    }
    return count;
}

/* Pack flags of 0 or 255 into bits. It reads and writes whole groups of 32. */
INLINE void pack_flags(const uint8_t *flags, int count, uint8_t *bits) {
    for (int i = 0; i < (count + 31) / 32; i++) {
#ifdef __AVX2__
        uint32_t mask = _mm256_movemask_epi8(_mm256_loadu_si256((const __m256i *)flags + i));
        memcpy(bits + 4 * i, &mask, 4);
#else
        for (int j = 4 * i; j < 4 * i + 4; j++)
            bits[j] = (((const Unaligned64 *)flags)[j] & 0x8040201008040201u) * 0x0101010101010101u >> 56;
#endif
    }
}

INLINE int floor_log2(int x) { return (bits_of(x) >> 23) - 127; } /* unlike counting zeros, this is vectorized */
INLINE int rice_parameter(int count) { return floor_log2(RICE / count * 2 + 1); }
INLINE uint32_t lowest(uint32_t x, uint32_t bits) { return x ^ x >> bits << bits; }

/* -- encoding ----------------------------------------------------------------------------------------------------- */

/* Code a changed block and return its size. If that would save nothing, only return the size of the raw block. */
static int encode_block(const Unaligned16 *new, const Unaligned16 *old, int elements, uint8_t *code) {
    uint8_t flags[8 * BLOCK_BYTES + 32], changed[ELEMENTS / 8];
    int16_t positions[1 + ELEMENTS + 8], differences[ELEMENTS];
    uint16_t runs[ELEMENTS], widths[ELEMENTS + 1];
    uint32_t fields[ELEMENTS + 1];

    for (int i = 0; i < elements; i++) {
        differences[i] = new[i] - old[i];
        flags[i] = differences[i] ? 255 : 0;
    }
    memset(flags + elements, 0, 32);
    pack_flags(flags, elements, changed);
    positions[0] = -1;
    int count = list_ones(changed, (elements + 7) / 8, ELEMENTS, (uint16_t *)positions + 1);
    if (!count) return 2 * elements; /* another thread has written to the block since it was compared */
#pragma GCC unroll 4
    for (int i = 0; i < count; i++) differences[i] = differences[positions[i + 1]];

    int k = rice_parameter(count), unary_bits = 0, binary_bits = 0;
    for (int i = 0; i < count; i++) {
        int gap = positions[i + 1] - positions[i] - 1;
        int value = (2 * differences[i] ^ differences[i] >> 15) + 1;
        int width = floor_log2(value);
        runs[i] = (gap >> k) + 1;
        widths[i] = width;
        fields[i] = lowest(gap, k) | lowest(value, width) << k;
        unary_bits += (gap >> k) + 1 + width;
        binary_bits += k + width;
    }
    int binary_start = 2 + (unary_bits + 7) / 8, size = binary_start + (binary_bits + 7) / 8;
    if (size >= 2 * elements) return 2 * elements;

    /* 1. and 2. */
    *(Unaligned16 *)code = count;
    memset(flags, 0, unary_bits + 32);
#pragma GCC unroll 4
    for (int64_t i = 0, one = -1; i < count; i++) {
        flags[one += runs[i]] = 255;
        flags[one += widths[i]] = 255;
    }
    pack_flags(flags, unary_bits, code + 2);

    /* 3. A field has at most 27 bits, so two fit in a word. */
    fields[count] = widths[count] = 0;
    uint8_t *out = code + binary_start;
    uint64_t word = 0, filled = 0;
    for (int i = 0; i < count; i += 2) {
        word |= (fields[i] | (uint64_t)fields[i + 1] << (k + widths[i])) << filled;
        filled += 2 * k + widths[i] + widths[i + 1];
        *(Unaligned64 *)out = word;
        out += filled / 8;
        word >>= filled & 56;
        filled %= 8;
    }
    return size;
}

/* Write a body and return its size. `sizes` is scratch memory with one element per block. */
int64_t lossless_encode(const uint8_t *new, int64_t bytes, const uint8_t *old, uint16_t *sizes, uint8_t *body, int is_half) {
    int64_t blocks = (bytes + BLOCK_BYTES - 1) / BLOCK_BYTES, end = (blocks + 7) / 8, changed = 0;
    memset(body, 0, end);
    for (int64_t block = 0; block < blocks; block++) {
        int64_t first = block * BLOCK_BYTES, length = least(BLOCK_BYTES, bytes - first), size = length;
        if (!memcmp(new + first, old + first, length)) continue;
        if (is_half) size = encode_block((const void *)(new + first), (const void *)(old + first), length / 2, body + end);
        if (size == length) memcpy(body + end, new + first, length);
        body[block / 8] |= 1 << block % 8;
        sizes[changed++] = size;
        end += size;
    }
    memcpy(body + end, sizes, 2 * changed);
    return end + 2 * changed;
}

/* -- decoding ----------------------------------------------------------------------------------------------------- */

/* Apply a coded block with 2 < size < BLOCK_BYTES. Stop at anything that would leave the bounds. */
static void decode_block(const uint8_t *code, int size, Unaligned16 *base, int elements) {
    uint8_t binary[BLOCK_BYTES + 8];
    uint16_t ones[1 + 2 * ELEMENTS + 8], differences[ELEMENTS];
    uint32_t fields[ELEMENTS], steps[ELEMENTS];
    uint8_t lengths[ELEMENTS];

    /* 1. and 2. */
    int count = *(const Unaligned16 *)code;
    if (!count || count > elements || list_ones(code + 2, size - 2, 2 * count, ones + 1) < 2 * count) return;
    ones[0] = -1;
    int k = rice_parameter(count), binary_start = 3 + ones[2 * count] / 8, binary_bits = 0;
    for (int i = 0; i < count; i++) {
        uint16_t width = ones[2 * i + 2] - ones[2 * i + 1];
        lengths[i] = k + (width < 16 ? width : 16);
        steps[i] = (uint16_t)(ones[2 * i + 1] - ones[2 * i] - 1) << k;
        binary_bits += lengths[i];
    }
    if (binary_start + (binary_bits + 7) / 8 != size) return;

    /* 3. Reading whole words from the message itself could pass its end. */
    memcpy(binary, code + binary_start, size - binary_start);
    memset(binary + size - binary_start, 0, 8);
    uint64_t bit = 0, span = 0;
#pragma GCC unroll 4
    for (int i = 0; i < count; bit += lengths[i++]) fields[i] = *(Unaligned64 *)(binary + bit / 8) >> bit % 8;
    for (int i = 0; i < count; i++) {
        uint32_t zigzag = ((lowest(fields[i], lengths[i]) | 1u << lengths[i]) >> k) - 1;
        differences[i] = zigzag >> 1 ^ -(zigzag & 1);
        steps[i] += lowest(fields[i], k) + 1;
        span += steps[i];
    }
    if (span > (uint64_t)elements) return;
#pragma GCC unroll 4
    for (int64_t i = 0, position = -1; i < count; i++) base[position += steps[i]] += differences[i];
}

void lossless_decode(const uint8_t *body, int64_t body_bytes, uint8_t *base, int64_t bytes, int is_half) {
    int64_t blocks = (bytes + BLOCK_BYTES - 1) / BLOCK_BYTES, start = (blocks + 7) / 8, stop = body_bytes;
    for (int64_t i = 0; i < least(start, body_bytes); i++) stop -= 2 * COUNTS[body[i]];
    if (stop < start) return;
    const Unaligned16 *sizes = (const void *)(body + stop);
    for (int64_t block = 0; block < blocks; block++) {
        if (!(body[block / 8] >> block % 8 & 1)) continue;
        int64_t first = block * BLOCK_BYTES, length = least(BLOCK_BYTES, bytes - first), size = *sizes++;
        if (size > length || size > stop - start) return;
        if (size == length) memcpy(base + first, body + start, length);
        else if (is_half && size > 2) decode_block(body + start, size, (void *)(base + first), length / 2);
        start += size;
    }
}
