/* The elementwise operations of a round, in as few passes over memory as possible. For 1-bit messages, see signs.h. */
#include "lanes.h"

/* ---- dense messages ------------------------------------------------------------------------------------------- */

/* Sum a message's 8-byte words modulo 2^64, and XOR the sum of the remaining bytes (local_steps/messages/message.py). */
uint64_t checksum(const uint8_t *bytes, int64_t n) {
    uint64_t sum = 0, rest = 0;
    for (int64_t i = 0; i < n / 8; i++) { uint64_t word; memcpy(&word, bytes + 8 * i, 8); sum += word; }
    for (int64_t i = n / 8 * 8; i < n; i++) rest += bytes[i];
    return sum ^ rest;
}

/* Concatenate the pieces of x into `out` and compute its checksum. Returns whether all values are finite. */
int gather(int64_t pieces, const int64_t *lengths, const float *const *x, float *out, uint64_t *sum) {
    uint32_t most = 0; /* the bits of the largest |x|; they sort like the values, with infinity and NaN last */
    int64_t end = 0, summed = 0; /* of `out`, in elements */
    *sum = 0;
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK) {
            int64_t n = least(BLOCK, lengths[p] - i);
            const float *from = x[p] + i;
            float *to = out + end;
            for (int64_t k = 0; k < n; k++) {
                uint32_t size = bits_of(from[k]) & 0x7FFFFFFF;
                most = size > most ? size : most;
                to[k] = from[k];
            }
            end += n;
            *sum += checksum((uint8_t *)(out + summed), (end - summed) / 2 * 8); /* whole words only */
            summed += (end - summed) / 2 * 2;
        }
    *sum ^= checksum((uint8_t *)(out + summed), 4 * (end - summed));
    return most < 0x7F800000;
}

/* x <- sum_j w_j q_j, or, where x has changed since it was sent, x <- x + (sum_j w_j q_j - sent).
   A q_j that is NULL is x itself, and so is `sent`. Returns ||sum_j w_j q_j - sent||^2. */
double average(int64_t pieces, const int64_t *lengths, float *const *x, int64_t terms, const float *const *q,
               const float *w, const float *sent) {
    double total = 0;
    int64_t done = 0; /* elements of earlier pieces */
    for (int64_t p = 0; p < pieces; done += lengths[p++]) {
        float *own = x[p];
        int64_t i = 0;
        while (i + LANES <= lengths[p]) {
            Lanes moved = {0};
            for (int64_t end = least(i + BLOCK, lengths[p]); i + LANES <= end; i += LANES) {
                Lanes mean = {0}, now = load(own + i), before = sent ? load(sent + done + i) : now;
                for (int64_t j = 0; j < terms; j++) mean += w[j] * (q[j] ? load(q[j] + done + i) : now);
                Lanes move = mean - before;
                moved += move * move;
                store(own + i, sent ? now + move : mean);
            }
            for (int k = 0; k < LANES; k++) total += moved[k];
        }
        for (; i < lengths[p]; i++) {
            float mean = 0, now = own[i], before = sent ? sent[done + i] : now;
            for (int64_t j = 0; j < terms; j++) mean += w[j] * (q[j] ? q[j][done + i] : now);
            float move = mean - before;
            total += move * move;
            own[i] = sent ? now + move : mean;
        }
    }
    return total;
}

/* ---- random numbers, as defined in compression/philox.py --------------------------------------------------------- */

/* Generate four numbers in [0, 1) from each of the counters 0, 1, ... */
void uniform(uint64_t seed, int64_t counters, float *out) {
    const uint32_t low = (uint32_t)seed, high = (uint32_t)(seed >> 32);
#pragma omp simd
    for (int64_t i = 0; i < counters; i++) {
        uint32_t c0 = (uint32_t)i, c1 = 0, c2 = 0, c3 = 0, k0 = low, k1 = high;
        for (int round = 0; round < 10; round++, k0 += 0x9E3779B9, k1 += 0xBB67AE85) {
            uint64_t a = 0xD2511F53ull * c0, b = 0xCD9E8D57ull * c2;
            c0 = (uint32_t)(b >> 32) ^ c1 ^ k0, c1 = (uint32_t)b;
            c2 = (uint32_t)(a >> 32) ^ c3 ^ k1, c3 = (uint32_t)a;
        }
        out[4 * i] = (int32_t)(c0 >> 8) * 0x1p-24f; /* convert through int32, for which there is an instruction */
        out[4 * i + 1] = (int32_t)(c1 >> 8) * 0x1p-24f;
        out[4 * i + 2] = (int32_t)(c2 >> 8) * 0x1p-24f;
        out[4 * i + 3] = (int32_t)(c3 >> 8) * 0x1p-24f;
    }
}

/* Draw one element from each of `strata` equal parts of a rotated circle of n elements (compression/randk.py). */
void choose(int64_t n, int64_t strata, int64_t turn, const float *uniform, int64_t *places) {
    int64_t begin = 0, rest = 0; /* begin = i n / strata, and the remainder of that division */
    for (int64_t i = 0; i < strata; i++) {
        int64_t length = n / strata;
        rest += n % strata;
        if (rest >= strata) rest -= strata, length++;
        int64_t place = begin + (int64_t)((double)uniform[i] * (double)length) + turn;
        places[i] = place < n ? place : place - n;
        begin += length;
    }
}

/* ---- the largest of each column (compression/argmax.py) --------------------------------------------------------- */

#define ROWS 31 /* also the code of an empty column */
#define COLUMNS 128

static inline int64_t columns_for(int64_t n) { return least(COLUMNS, (n + 4 * ROWS - 1) / (4 * ROWS) * 4); }

void argmax_encode(int64_t n, const float *x, float *scales, uint8_t *out) {
    for (; n > 0; n -= ROWS * COLUMNS, x += ROWS * COLUMNS) {
        int64_t columns = columns_for(n), kept = 0;
        int32_t largest[COLUMNS] = {0}, code[COLUMNS] = {0}; /* |x| as bits, so that NaN is the largest, as in torch */
        for (int32_t row = 0; row < ROWS; row++)
            for (int64_t k = 0, end = least(columns, n - row * columns); k < end; k++) {
                uint32_t bits = bits_of(x[row * columns + k]);
                int32_t size = bits & 0x7FFFFFFF, wins = -(size > largest[k]);
                code[k] = (wins & (row | bits >> 31 << 5)) | (~wins & code[k]);
                largest[k] = size > largest[k] ? size : largest[k];
            }
        double all = 0, total = 0;
        for (int64_t k = 0; k < columns; k++) all += float_of(largest[k]);
        float half = isfinite(all) ? all / (2 * columns) : 0;
        for (int64_t k = 0; k < columns; k++)
            if (float_of(largest[k]) <= half) code[k] = ROWS;
            else total += float_of(largest[k]), kept++;
        *scales++ = kept ? total / kept : 0;
        for (int64_t k = 0; k < columns; k += 4) {
            int32_t word = code[k] | code[k + 1] << 6 | code[k + 2] << 12 | code[k + 3] << 18;
            for (int shift = 0; shift < 24; shift += 8) *out++ = word >> shift;
        }
    }
}

/* x <- x + weight q */
void argmax_add(int64_t n, float *x, const float *scales, const uint8_t *in, float weight) {
    for (; n > 0; n -= ROWS * COLUMNS, x += ROWS * COLUMNS) {
        int64_t columns = columns_for(n), end = least(n, ROWS * columns);
        uint32_t size = bits_of(*scales++ * weight);
        for (int64_t k = 0; k < columns; in += 3) {
            uint32_t word = in[0] | in[1] << 8 | in[2] << 16;
            for (int i = 0; i < 4; i++, k++, word >>= 6) {
                int64_t place = (word & 31) * columns + k;
                if (place < end) x[place] += float_of(size ^ word >> 5 << 31);
            }
        }
    }
}
